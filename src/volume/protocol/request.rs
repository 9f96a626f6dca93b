//! The traits that tie a request to its name and its response, and the form in which transports
//! carry any request.
//!
//! Each operation has one request struct that implements [`Request`]. A client converts it to a
//! [`Message`], which the control socket and the HTTP job queue pass on without knowing its type.
//! [`Message::serve`] restores the struct on the other side, validates it and encodes the response.
//!
//! The *wire form* of a message is a JSON object with the request's fields, and the name of the
//! operation under the key `verb`.

use cairnfs_base::types::error::{Error, Result, failed, usage};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// The arguments of one operation. Paths are byte strings relative to the volume root.
pub trait Request: Serialize + DeserializeOwned + Send + 'static {
    /// The operation's name on the control socket, such as `heal` or `pin.list`.
    const NAME: &'static str;

    /// The result. Its JSON is what `cairn --json` prints and what the HTTP API returns.
    type Response: Serialize + DeserializeOwned + Send + 'static;

    /// Checks the arguments that can be checked without a volume.
    ///
    /// # Errors
    /// `Usage` with the cause.
    fn validate(&self) -> Result<()> {
        Ok(())
    }

    /// Returns whether the request writes nothing to the volume's backends. On an unmounted volume
    /// such a request takes no ownership, so it works on a trial restore while the original runs.
    fn is_read_only(&self) -> bool {
        false
    }

    /// Returns whether a token that is bound to a local user may request this change. That is safe
    /// only for maintenance that names no file and sends data to no new backend.
    fn is_open_to_user_tokens(&self) -> bool {
        false
    }
}

/// Implements [`Request`] for a type, from its name and its response. `read_only` makes
/// [`Request::is_read_only`] true. A request with other rules implements the trait itself.
macro_rules! request {
    ($request:ty, $name:literal, $response:ty) => {
        request!($request, $name, $response, false);
    };
    ($request:ty, $name:literal, $response:ty, read_only) => {
        request!($request, $name, $response, true);
    };
    ($request:ty, $name:literal, $response:ty, $is_read_only:literal) => {
        impl $crate::protocol::request::Request for $request {
            const NAME: &'static str = $name;
            type Response = $response;

            fn is_read_only(&self) -> bool {
                $is_read_only
            }
        }
    };
}

pub(crate) use request;

/// A request that yields items until the client disconnects, before its final response.
pub trait StreamRequest: Request {
    /// One element of the stream.
    type Item: Serialize + DeserializeOwned;
}

/// Receives each item of a stream, or `None` when there is nothing new. Returns whether the client
/// is still connected.
pub type Sink<'s, T> = &'s mut dyn FnMut(Option<T>) -> bool;

/// Groups whose requests are nested on the wire, with the key that holds the inner request:
/// `pin.list` is `{"verb": "pin", "pin": {"verb": "list"}}`.
const NESTED_GROUPS: [(&str, &str); 5] = [
    ("pin", "pin"),
    ("queue", "queue"),
    ("requests", "request"),
    ("snapshot", "snapshot"),
    ("token", "token"),
];

/// The next step if a client and a daemon do not understand each other.
const RESTART_HINT: &str =
    "if the daemon runs an older cairn than this command, restart the mount with this version";

/// Returns the key that holds the inner request, or `None` if `group` is not nested.
fn nesting_key(group: &str) -> Option<&'static str> {
    NESTED_GROUPS.iter().find(|(name, _)| *name == group).map(|(_, key)| *key)
}

fn decode_error(cause: impl std::fmt::Display) -> Error {
    usage(format!("cannot decode the request: {cause}"))
}

/// A JSON object of the wire form, split into its `verb` and its other fields.
struct WireObject {
    verb: String,
    fields: Map<String, Value>,
}

impl WireObject {
    fn parse(value: Option<Value>) -> Result<Self> {
        if let Some(Value::Object(mut fields)) = value
            && let Some(Value::String(verb)) = fields.remove("verb")
        {
            return Ok(Self { verb, fields });
        }
        Err(decode_error("expected an object with a `verb`"))
    }

    /// Builds the JSON object that [`Self::parse`] splits.
    fn encode(verb: &str, mut fields: Map<String, Value>) -> Value {
        fields.insert("verb".into(), verb.into());
        Value::Object(fields)
    }
}

/// A request of any operation, in the form that transports carry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    name: String,
    fields: Map<String, Value>,
    /// The local user whose permissions apply, or `None` for the owner's. Never sent on the socket.
    user: Option<String>,
    /// See [`Request::is_open_to_user_tokens`]. False for a message that was read from the socket.
    open_to_user_tokens: bool,
    /// Whether the request came from an HTTP client. Never sent on the socket.
    is_from_http: bool,
}

impl Message {
    /// Validates and encodes a request. Fails too if it holds a host path that is not UTF-8.
    pub fn new<R: Request>(request: &R) -> Result<Self> {
        request.validate()?;
        let Value::Object(fields) = encode(request)? else {
            return Err(failed(format!("the request `{}` is not a struct", R::NAME)));
        };

        let open_to_user_tokens = request.is_open_to_user_tokens();
        Ok(Self {
            name: R::NAME.to_owned(),
            fields,
            user: None,
            open_to_user_tokens,
            is_from_http: false,
        })
    }

    /// Parses the JSON form that [`Message::to_wire`] writes.
    pub fn from_wire(value: Value) -> Result<Self> {
        let WireObject { verb: mut name, mut fields } = WireObject::parse(Some(value))?;
        if let Some(key) = nesting_key(&name) {
            let inner = WireObject::parse(fields.remove(key))?;
            if let Some(extra) = fields.keys().next() {
                return Err(decode_error(format_args!("unknown field `{extra}`")));
            }
            name = format!("{name}.{}", inner.verb);
            fields = inner.fields;
        }
        Ok(Self { name, fields, user: None, open_to_user_tokens: false, is_from_http: false })
    }

    /// Returns the JSON form used on the control socket.
    pub fn to_wire(&self) -> Value {
        if let Some((group, verb)) = self.name.split_once('.')
            && let Some(key) = nesting_key(group)
        {
            let inner = WireObject::encode(verb, self.fields.clone());
            return WireObject::encode(group, Map::from_iter([(key.to_owned(), inner)]));
        }
        WireObject::encode(&self.name, self.fields.clone())
    }

    /// Returns the [`Request::NAME`] of the operation.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Restricts the request to the permissions of a local user.
    #[must_use]
    pub fn with_user(self, user: Option<String>) -> Self {
        Self { user, ..self }
    }

    /// Marks the request as coming from an HTTP client. The daemon then restricts the settings that
    /// it may change and the sources of credentials that it may name.
    #[must_use]
    pub fn sent_over_http(self) -> Self {
        Self { is_from_http: true, ..self }
    }

    pub fn is_from_http(&self) -> bool {
        self.is_from_http
    }

    pub fn user(&self) -> Option<&str> {
        self.user.as_deref()
    }

    /// See [`Request::is_open_to_user_tokens`].
    pub fn is_open_to_user_tokens(&self) -> bool {
        self.open_to_user_tokens
    }

    /// Decodes and validates the request.
    pub fn decode<R: Request>(&self) -> Result<R> {
        let request = R::deserialize(&self.fields).map_err(decode_error)?;
        request.validate()?;
        Ok(request)
    }

    /// Decodes and validates the request, passes it to `run` and encodes the response.
    pub fn serve<R: Request>(&self, run: impl FnOnce(R) -> Result<R::Response>) -> Result<Value> {
        encode(&run(self.decode()?)?)
    }

    /// Like [`Message::serve`], and also encodes each item for `sink`.
    pub fn serve_stream<R: StreamRequest>(
        &self,
        sink: Sink<'_, Value>,
        run: impl FnOnce(R, Sink<'_, R::Item>) -> Result<R::Response>,
    ) -> Result<Value> {
        // A sink cannot return an error. If an item cannot be encoded, the stream ends as if the
        // client had disconnected, and the saved error then replaces the response.
        let mut encode_error = None;
        let mut encoding_sink = |item: Option<R::Item>| {
            let Some(item) = item else { return sink(None) };
            match encode(&item) {
                Ok(value) => sink(Some(value)),
                Err(error) => {
                    encode_error = Some(error);
                    false
                }
            }
        };

        let response = run(self.decode()?, &mut encoding_sink)?;
        match encode_error {
            Some(error) => Err(error),
            None => encode(&response),
        }
    }

    /// Returns the failure for an operation that this version does not have.
    pub fn unknown(&self) -> Error {
        decode_error(format_args!("unknown operation `{}`", self.name)).with_hint(RESTART_HINT)
    }
}

/// A typed request, or a [`Message`] where the operation is chosen at run time.
pub trait IntoMessage: Send {
    fn into_message(self) -> Result<Message>;
}

impl<R: Request> IntoMessage for R {
    fn into_message(self) -> Result<Message> {
        Message::new(&self)
    }
}

impl IntoMessage for Message {
    fn into_message(self) -> Result<Message> {
        Ok(self)
    }
}

/// Encodes a request, a response or a stream item.
pub fn encode(value: &impl Serialize) -> Result<Value> {
    serde_json::to_value(value).map_err(failed)
}

/// Decodes a response or a stream item.
pub fn decode<T: DeserializeOwned>(value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| {
        failed(format!("cannot decode the daemon's response: {error}")).with_hint(RESTART_HINT)
    })
}
