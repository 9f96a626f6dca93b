//! Sends an alert by e-mail over SMTP.
//!
//! The SMTP client blocks, so each attempt runs on its own thread, and every read and write times
//! out at the delivery's deadline. The password is read for each attempt, and is removed from
//! whatever the server responds.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use cairnfs_backends::Trust;
use cairnfs_base::runtime::Worker;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::time::local_time;
use cairnfs_base::types::{Secret, Suggestion, Timestamp, counted};
use cairnfs_replication::AlarmKind;
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::Error as SmtpError;
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{CertificateStore, SmtpConnection, TlsParameters};
use lettre::transport::smtp::commands::{Data, Mail, Rcpt};
use lettre::transport::smtp::extension::ClientId;
use lettre::{Address, Message};
use parking_lot::Mutex;

use super::delivery::{AlarmState, Attempt, HookOutcome, HookResult, Payload, with_retries};
use crate::config::{EmailConfig, SmtpTls};
use crate::file_names::printable_once;

/// Maximum length of the alarm's text in the subject line, in characters.
const MAX_HEADLINE_CHARS: usize = 100;
const CERTIFICATE_HINT: &str =
    "check the host name, or set `ca` to the PEM file of the server or of its authority";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The time to wait for the server's response to `QUIT`.
const GOODBYE_TIMEOUT: Duration = Duration::from_millis(200);

/// Sends `alert` to every recipient, retrying transient failures until the deadline.
pub(super) async fn send(config: EmailConfig, alert: &Payload, deadline: Duration) -> HookResult {
    let host = host_name();
    let message = match compose(&config, alert, &host) {
        Ok(message) => message.formatted(),
        Err(error) => return HookResult::failed(format!("cannot compose the e-mail: {error}")),
    };

    let is_test = alert.alarm == AlarmKind::Test;
    let end = Instant::now() + deadline;
    let submission =
        Arc::new(Submission { config, host, message, is_test, end, sent: Mutex::default() });
    let result = with_retries(deadline, || {
        let submission = Arc::clone(&submission);
        async move {
            let (sender, receiver) = tokio::sync::oneshot::channel();
            // The receiver is gone once the deadline has passed.
            let work = move || drop(sender.send(submission.attempt()));
            if let Err(error) = Worker::new("cairn-smtp").run(work) {
                return Attempt::Transient(format!("cannot start a thread: {error}"));
            }
            receiver.await.unwrap_or_else(|_| Attempt::Rejected("the SMTP client crashed".into()))
        }
    })
    .await;
    if is_test || result.outcome == HookOutcome::Ok || submission.sent.lock().is_empty() {
        return result;
    }

    // Some recipients have the alarm. Reporting a failure would make the dispatcher send it to them
    // again, so the delivery counts as a success.
    tracing::error!(
        server = submission.config.server(),
        "the SMTP server keeps deferring a recipient"
    );
    HookResult::ok(result.response)
}

/// Returns this machine's name, restricted to the characters of a domain name.
fn host_name() -> String {
    let mut name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.retain(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '.'));
    if name.is_empty() { "localhost".into() } else { name }
}

fn compose(
    config: &EmailConfig,
    alert: &Payload,
    host: &str,
) -> Result<Message, lettre::error::Error> {
    let nanos = Timestamp::from_system(SystemTime::now()).as_nanos();
    let id = format!("<{nanos}.{}@{}>", alert.volume, config.from.email.domain());

    // RFC 3834: suppresses automatic replies.
    let automatic = HeaderName::new_from_ascii_str("Auto-Submitted");
    let builder = Message::builder()
        .from(config.from.clone())
        .subject(subject(alert, host))
        .message_id(Some(id))
        .raw_header(HeaderValue::new(automatic, "auto-generated".into()))
        .header(ContentType::TEXT_PLAIN);
    let builder = config.to.iter().fold(builder, |builder, to| builder.to(to.clone()));
    builder.body(body(alert, host))
}

fn subject(alert: &Payload, host: &str) -> String {
    let label = match (alert.alarm, alert.state) {
        (AlarmKind::Test, _) => "Test",
        (_, AlarmState::Cleared) => "Cleared",
        (_, AlarmState::Raised) => "ALARM",
    };

    // These details give only a figure, and not what it measures.
    let about = match alert.alarm {
        AlarmKind::Capacity | AlarmKind::Cost => format!("{}: ", printable_once(&alert.subject)),
        _ => String::new(),
    };
    format!("[cairn] {label} on {host}: {about}{}", headline(&alert.detail))
}

/// Returns the first clause of an alarm's detail. An alarm has no separate title to use instead.
fn headline(detail: &str) -> String {
    let detail = printable_once(detail);
    let clause = detail.split_once("; ").map_or(detail.as_str(), |(clause, _)| clause);
    clause.chars().take(MAX_HEADLINE_CHARS).collect()
}

fn body(alert: &Payload, host: &str) -> String {
    let is_cleared = alert.state == AlarmState::Cleared;
    let mut lines = vec![
        if is_cleared {
            format!("This Cairn alarm on {host} has been cleared:")
        } else {
            format!("Cairn raised an alarm on {host}:")
        },
        String::new(),
        format!("  {}", alert.detail),
        String::new(),
    ];

    if !alert.paths.is_empty() {
        lines.push("Files:".into());
        lines.extend(alert.paths.iter().map(|path| format!("  {path}")));
        lines.push(String::new());
    }

    let advice = if is_cleared {
        format!("none; {} shows the state", Suggestion::cairn("status").on(&alert.volume_dir))
    } else {
        alert.advice.clone()
    };
    lines.extend([
        format!("Next step: {advice}"),
        String::new(),
        format!("Alarm:   {} ({})", alert.alarm.as_str(), alert.subject),
        format!("Since:   {}", local_time(&alert.since)),
        format!("Volume:  {} ({})", alert.volume_dir, alert.volume),
    ]);

    if alert.held_back > 0 {
        let times = counted(alert.held_back, "more time", "more times");
        lines.push(format!("Repeats: raised {times} since the last e-mail"));
    }
    lines.iter().map(|line| printable_once(line) + "\n").collect()
}

/// The server's responses to the recipients of one attempt.
#[derive(Default)]
struct Recipients {
    accepted: Vec<Address>,
    /// The reason for each recipient that was not accepted.
    rejections: Vec<String>,
    /// Whether any of the rejections is temporary.
    is_deferred: bool,
}

/// One message and the server that it is submitted to.
struct Submission {
    config: EmailConfig,
    /// This machine's name, for `EHLO`.
    host: String,
    message: Vec<u8>,
    /// A test fails if any recipient is rejected. A real alarm fails only if all are.
    is_test: bool,
    /// The deadline of the delivery, over all attempts.
    end: Instant,
    /// The recipients that earlier attempts have reached.
    sent: Mutex<Vec<Address>>,
}

impl Submission {
    /// Reads the password and submits the message once. The result never contains the password.
    fn attempt(&self) -> Attempt {
        let password = self.config.login.as_ref().map(|login| login.password.read());
        let password = match password.transpose() {
            Ok(password) => password,
            Err(reason) => return Attempt::Rejected(format!("cannot read the password: {reason}")),
        };

        let mut attempt = self.submit(password.as_ref()).unwrap_or_else(|failure| failure);
        let (Attempt::Delivered(text) | Attempt::Rejected(text) | Attempt::Transient(text)) =
            &mut attempt;
        if let Some(password) = &password {
            *text = text.replace(password.expose(), "[password]");
        }
        attempt
    }

    /// Runs one SMTP session. The error is the failure that ended it.
    fn submit(&self, password: Option<&Secret>) -> Result<Attempt, Attempt> {
        let mut connection = self.connect()?;
        if let Some(password) = password {
            self.log_in(&mut connection, password)?;
        }

        let sender = &self.config.from.email;
        self.exchange(&mut connection, &format!("cannot send from {sender}"), |connection| {
            connection.command(Mail::new(Some(sender.clone()), Vec::new()))
        })?;

        let mut sent = self.sent.lock().clone();
        let Recipients { mut accepted, rejections, is_deferred } =
            self.add_recipients(&mut connection, &sent);
        if !accepted.is_empty() {
            let action = "cannot send the message";
            self.exchange(&mut connection, action, |connection| connection.command(Data))?;
            self.exchange(&mut connection, action, |connection| connection.message(&self.message))?;
            sent.append(&mut accepted);
            self.sent.lock().clone_from(&sent);
        }

        // The outcome is known, so do not wait long for the server's goodbye.
        if connection.set_timeout(Some(GOODBYE_TIMEOUT)).is_ok() {
            connection.abort();
        }

        self.outcome(&sent, &rejections, is_deferred)
    }

    /// Decides the outcome of a session that has reached `sent`, counting earlier attempts.
    /// `is_deferred` says that one of the `rejections` is temporary.
    fn outcome(
        &self,
        sent: &[Address],
        rejections: &[String],
        is_deferred: bool,
    ) -> Result<Attempt, Attempt> {
        let names: Vec<String> = sent.iter().map(ToString::to_string).collect();
        let mut parts = Vec::new();
        if !sent.is_empty() {
            parts.push(format!("sent to {}", names.join(", ")));
        }
        parts.extend_from_slice(rejections);
        let response = parts.join("; ");

        if rejections.is_empty() {
            return Ok(Attempt::Delivered(response));
        } else if is_deferred {
            return Err(Attempt::Transient(response));
        } else if self.is_test || sent.is_empty() {
            return Err(Attempt::Rejected(response));
        }

        tracing::error!(server = self.config.server(), "the SMTP server rejected a recipient");
        Ok(Attempt::Delivered(response))
    }

    fn log_in(&self, connection: &mut SmtpConnection, password: &Secret) -> Result<(), Attempt> {
        let Some(login) = &self.config.login else { return Ok(()) };
        let credentials = Credentials::new(login.user.clone(), password.expose().to_owned());
        let action = format!("cannot log in as {}", login.user);
        self.exchange(connection, &action, |connection| {
            connection.auth(&[Mechanism::Plain, Mechanism::Login], &credentials)
        })
        .map(drop)
        .map_err(|failure| with_hint(failure, "check `user` and `password`"))
    }

    /// Offers each recipient that is not in `sent`. A failure is only recorded, because one wrong
    /// address or busy mailbox must not keep an alarm from the others.
    fn add_recipients(&self, connection: &mut SmtpConnection, sent: &[Address]) -> Recipients {
        let mut recipients = Recipients::default();
        let addresses = self.config.to.iter().map(|mailbox| &mailbox.email);
        for to in addresses.filter(|to| !sent.contains(to)) {
            let added = self.exchange(connection, &format!("cannot send to {to}"), |connection| {
                connection.command(Rcpt::new(to.clone(), Vec::new()))
            });
            match added {
                Ok(_) => recipients.accepted.push(to.clone()),
                Err(Attempt::Transient(reason)) => {
                    recipients.is_deferred = true;
                    recipients.rejections.push(reason);
                }
                Err(Attempt::Rejected(reason) | Attempt::Delivered(reason)) => {
                    recipients.rejections.push(reason);
                }
            }
        }
        recipients
    }

    /// Connects and, unless the hook is unencrypted, completes the TLS handshake.
    fn connect(&self) -> Result<SmtpConnection, Attempt> {
        let config = &self.config;
        let mut ca = None;
        let mut tls = None;
        if config.tls != SmtpTls::None {
            if let Some(path) = &config.ca {
                let trust = Trust::read(path).map_err(|cause| {
                    Attempt::Rejected(format!("cannot use `ca` {}{cause}", path.display()))
                })?;
                ca = Some(trust);
            }
            let parameters = self.tls_parameters(ca.is_some());
            tls = Some(parameters.map_err(|error| Attempt::Rejected(error.into()))?);
        }

        let implicit_tls = if config.tls == SmtpTls::Implicit { tls.as_ref() } else { None };
        let hello = self.client_id();
        let local_address = None;
        let mut connection = SmtpConnection::connect(
            (config.host.as_str(), config.port),
            Some(self.time_left()?.min(CONNECT_TIMEOUT)),
            &hello,
            implicit_tls,
            local_address,
        )
        .map_err(|error| {
            classify_error(&format!("cannot connect to {}", config.server()), &error)
        })?;

        let action = format!("cannot start TLS with {}", config.server());
        if config.tls == SmtpTls::StartTls
            && let Some(tls) = tls
        {
            if !connection.can_starttls() {
                return Err(Attempt::Rejected(format!(
                    "{} does not offer STARTTLS, so nothing was sent; use smtps:// with its TLS port, \
                     or allow unencrypted mail with tls = \"none\"",
                    config.server()
                )));
            }
            self.exchange(&mut connection, &action, |connection| {
                connection.starttls(&tls, &hello)
            })?;
        }

        if let Some(ca) = ca {
            let chain =
                connection.certificate_chain().map_err(|error| classify_error(&action, &error))?;
            let verified = ca.verify_chain(&config.host, chain);
            verified.map_err(|error| {
                Attempt::Rejected(format!("{action}: {error}; {CERTIFICATE_HINT}"))
            })?;
        }
        Ok(connection)
    }

    /// Returns the name for `EHLO`. RFC 5321 allows only a fully qualified name, or else the
    /// client's address.
    fn client_id(&self) -> ClientId {
        if self.host.trim_matches('.').contains('.') {
            return ClientId::Domain(self.host.clone());
        }

        match self.own_address().unwrap_or(Ipv4Addr::LOCALHOST.into()) {
            IpAddr::V4(address) => ClientId::Ipv4(address),
            IpAddr::V6(address) => ClientId::Ipv6(address),
        }
    }

    /// Returns this machine's address on the route to the server.
    fn own_address(&self) -> Option<IpAddr> {
        let server =
            (self.config.host.as_str(), self.config.port).to_socket_addrs().ok()?.next()?;
        let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
        // Connecting a UDP socket selects the address, and sends nothing.
        socket.connect(server).ok()?;
        Some(socket.local_addr().ok()?.ip())
    }

    /// Builds the TLS settings. With `has_ca`, they accept any certificate: [`Self::connect`] then
    /// verifies it against the `ca` file, before anything but `EHLO` is sent.
    fn tls_parameters(&self, has_ca: bool) -> Result<TlsParameters> {
        // The provider is process-wide. An error means that it is already installed.
        drop(rustls::crypto::ring::default_provider().install_default());
        let mut builder = TlsParameters::builder(self.config.host.clone());
        if has_ca {
            builder = builder
                .certificate_store(CertificateStore::None)
                .dangerous_accept_invalid_certs(true);
        }
        builder
            .build()
            .map_err(|error| usage(format!("cannot set up TLS: {}", describe_error(&error))))
    }

    /// Runs one exchange with the server in the time that is left. `action` is the start of the
    /// error message.
    fn exchange<T>(
        &self,
        connection: &mut SmtpConnection,
        action: &str,
        request: impl FnOnce(&mut SmtpConnection) -> Result<T, SmtpError>,
    ) -> Result<T, Attempt> {
        connection
            .set_timeout(Some(self.time_left()?))
            .map_err(|error| Attempt::Transient(format!("{action}: {error}")))?;
        request(connection).map_err(|error| classify_error(action, &error))
    }

    fn time_left(&self) -> Result<Duration, Attempt> {
        let left = self.end.checked_duration_since(Instant::now()).filter(|left| !left.is_zero());
        left.ok_or_else(|| Attempt::Transient("the deadline has passed".into()))
    }
}

/// Returns the server's response or the underlying error, without the client's own prefix.
fn describe_error(error: &SmtpError) -> String {
    let text = std::error::Error::source(error).map_or(error.to_string(), ToString::to_string);
    match error.status() {
        Some(code) => format!("{code} {text}"),
        None => text,
    }
}

/// Classifies an error. Network errors and 4xx responses are transient.
fn classify_error(action: &str, error: &SmtpError) -> Attempt {
    let cause = describe_error(error);
    let is_reply = error.status().is_some();
    // The client reports the failures of a handshake as network errors, so only their text differs.
    if !is_reply && cause.contains("invalid peer certificate") {
        Attempt::Rejected(format!("{action}: {cause}; {CERTIFICATE_HINT}"))
    } else if !is_reply && cause.contains("corrupt message") {
        Attempt::Rejected(format!("{action}: the port does not use implicit TLS; use smtp://"))
    } else if !is_reply && (error.is_timeout() || cause.contains("temporarily unavailable")) {
        let hint = "if the port uses implicit TLS, use smtps://";
        Attempt::Transient(format!("{action}: the server did not respond; {hint}"))
    } else if error.is_permanent() || error.is_client() || error.is_tls() {
        Attempt::Rejected(format!("{action}: {cause}"))
    } else {
        Attempt::Transient(format!("{action}: {cause}"))
    }
}

fn with_hint(failure: Attempt, hint: &str) -> Attempt {
    match failure {
        Attempt::Rejected(text) => Attempt::Rejected(format!("{text}; {hint}")),
        other => other,
    }
}
