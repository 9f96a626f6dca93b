//! Tests of registering backend kinds.
//!
//! A kind stays registered for the life of the process, and appears in its help and its error
//! messages. So these tests have their own process, and each registers its own schemes.

#![expect(clippy::unwrap_used, reason = "a test ends at its first surprise")]

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnfs_backends::{
    Backend, BackendConfig, BackendError, BackendKind, BackendSpec, MemoryBackend, OpenContext,
    RegisterError, Setting, kind_of, open, register,
};

struct Custom {
    host: String,
}

impl BackendConfig for Custom {
    fn set(&mut self, _: &str, value: &str) -> Option<Result<(), String>> {
        Some(if value == "bad" { Err("write a better value".to_owned()) } else { Ok(()) })
    }

    fn default_id(&self) -> String {
        self.host.clone()
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| self.host == other.host)
    }

    fn remote_host(&self) -> Option<String> {
        Some(self.host.clone())
    }

    fn open(self: Box<Self>, _: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        Ok(Arc::new(MemoryBackend::new(&self.host)))
    }
}

fn custom(
    name: &'static str,
    schemes: &[&'static str],
    settings: &[Setting],
) -> &'static BackendKind {
    let schemes: Vec<_> = schemes.iter().map(|scheme| (*scheme, "")).collect();
    let kind = BackendKind::new(name, schemes.leak(), "custom://HOST", |url| {
        Ok(Box::new(Custom { host: url.host_str().ok_or("write a host")?.to_owned() }))
    });
    let kind = kind.with_address("Host", "example.org").with_settings(settings.to_vec().leak());
    Box::leak(Box::new(kind))
}

fn spec(url: &str) -> BackendSpec {
    BackendSpec::parse(url, &[]).unwrap()
}

fn error(url: &str) -> String {
    BackendSpec::parse(url, &[]).unwrap_err().to_string()
}

#[test]
fn registered_kind_parses_and_opens() {
    assert!(error("tape://shelf").contains("not a kind of backend"));
    register(custom("tape", &["tape"], &[Setting::new("speed", "Speed", "1")])).unwrap();
    let tape = spec("tape://shelf?speed=2&tier=cold");
    assert_eq!((tape.id.as_str(), kind_of(&tape.url)), ("shelf", "tape"));
    assert_eq!(tape.settings().host.as_deref(), Some("shelf"));
    assert!(tape.is_same_location(&spec("tape://shelf")));
    assert!(
        !tape.is_same_location(&spec("tape://other")) && !tape.is_same_location(&spec("/shelf"))
    );
    assert_eq!(open(&tape, true).unwrap().kind(), "memory");

    let changed = tape.with(&BTreeMap::from([("speed".to_owned(), String::new())])).unwrap();
    assert_eq!(changed.url, "tape://shelf?tier=cold");

    for (url, hint) in [
        ("tape://shelf?speed=bad", "write a better value"),
        ("tape://shelf?colour=red", "read_only, speed, tier"),
        ("tape://shelf?as_is=1", "as_is=1 reads"),
        ("tape://me:hidden@shelf", "auth=file:"),
        ("ftp://shelf", "custom://HOST"),
    ] {
        let message = error(url);
        assert!(message.contains(hint) && !message.contains("hidden"), "{url}: {message}");
    }
}

#[test]
fn registered_credential_settings_stay_on_this_machine() {
    let settings = [
        Setting::new("login", "Login file", "/login").credential(),
        Setting::new("proxy", "Proxy", "near").connection(),
        Setting::new("speed", "Speed", "1"),
    ];
    register(custom("safe", &["safe"], &settings)).unwrap();
    let stored = spec("safe://a?login=x&proxy=p&speed=1");
    assert_eq!(stored.without_auth().url, "safe://a?proxy=p&speed=1");
    assert_eq!(stored.with_auth_of(&spec("safe://a?login=y")).url, "safe://a?speed=1&login=y");
    assert_eq!(stored.moved_to(&spec("safe://b")).url, "safe://b?speed=1");

    let unknown = BackendSpec { id: stored.id, url: "unknown://a?auth=x&speed=1".to_owned() };
    assert_eq!(unknown.without_auth().url, "unknown://a?speed=1");
}

#[test]
fn clashing_and_invalid_kinds_are_rejected() {
    use RegisterError::{InvalidScheme, NameTaken, NoScheme, SchemeTaken, SettingTaken};

    let first = custom("first", &["first"], &[]);
    register(first).unwrap();
    for (kind, expected) in [
        (first, SchemeTaken("first")),
        (custom("second", &["second", "file"], &[]), SchemeTaken("file")),
        (custom("second", &["s3"], &[]), SchemeTaken("s3")),
        (custom("kubo", &["second"], &[]), NameTaken("kubo")),
        (custom("second", &[], &[]), NoScheme),
        (custom("second", &["Second"], &[]), InvalidScheme("Second")),
        (custom("second", &["second"], &[Setting::new("tier", "", "")]), SettingTaken("tier")),
        (custom("second", &["second"], &[Setting::new("auth", "", ""); 2]), SettingTaken("auth")),
    ] {
        assert_eq!(register(kind), Err(expected));
    }

    assert!(
        error("second://a").contains("not a kind of backend"),
        "a rejected kind leaves nothing behind"
    );
}
