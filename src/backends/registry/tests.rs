//! Tests of registration and of the built-in descriptors.
//!
//! The table is shared by all tests in the process, so each test registers its own schemes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use url::Url;

use super::config::{BackendConfig, OpenContext};
use super::kind::BackendKind;
use super::setting::{GENERAL, POLICY, Setting, SettingRole};
use super::table::{self, RegisterError, register};
use crate::backends::backend::Backend;
use crate::backends::error::BackendError;
use crate::backends::kinds::memory::MemoryBackend;
use crate::backends::kinds::{BUILT_IN, FEATURES};
use crate::backends::open::{kind_of, open};
use crate::backends::spec::BackendSpec;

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
    assert!(tape.is_same_place(&spec("tape://shelf")));
    assert!(!tape.is_same_place(&spec("tape://other")) && !tape.is_same_place(&spec("/shelf")));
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
        (custom("second", &["second"], &[Setting::AUTH, Setting::AUTH]), SettingTaken("auth")),
    ] {
        assert_eq!(register(kind), Err(expected));
    }
    assert!(table::kind_for_scheme("second").is_none(), "a rejected kind leaves nothing behind");
}

#[test]
fn built_in_kinds_are_valid_and_distinct() {
    let (mut names, mut schemes) = (BTreeSet::new(), BTreeSet::new());
    for kind in BUILT_IN {
        table::validate(kind).unwrap();
        assert!(names.insert(kind.name), "{}", kind.name);
        for (scheme, _) in kind.schemes {
            assert!(schemes.insert(*scheme), "{scheme}");
        }
        assert!(kind.has_scheme(kind.url_form.split_once("://").unwrap().0), "{}", kind.name);
    }
}

#[test]
fn every_listed_setting_is_accepted_by_its_parser() {
    for kind in BUILT_IN {
        // The `ca` setting is valid only with TLS.
        let tls = kind.schemes.iter().find(|(scheme, _)| scheme.ends_with("https"));
        let scheme = tls.map_or(kind.default_scheme(), |(scheme, _)| scheme);
        let url = Url::parse(&format!("{scheme}://{}", kind.address_example)).unwrap();
        for Setting { key, example, .. } in kind.settings {
            // These are handled for all kinds before the parser sees them.
            let common = [
                Setting::AS_IS,
                Setting::PUBLIC,
                Setting::ENCRYPT,
                Setting::COMPRESS,
                Setting::VERSIONED,
            ];
            if common.iter().any(|setting| setting.key == *key) {
                continue;
            }
            let example = example.split(" or ").next().unwrap();
            let result = (kind.parse)(&url).unwrap().set(key, example);
            assert_eq!(result, Some(Ok(())), "{}: {key}={example}", kind.name);
        }
    }
    for Setting { key, example, .. } in GENERAL.iter().chain(POLICY) {
        spec(&format!("file:///x?{key}={example}"));
    }
}

#[test]
fn built_in_access_settings_keep_their_roles() {
    let keys = |role: SettingRole| {
        let settings = BUILT_IN.iter().flat_map(|kind| kind.settings);
        let keys: BTreeSet<_> = settings.filter(|s| s.role == role).map(|s| s.key).collect();
        Vec::from_iter(keys).join(" ")
    };
    let credentials =
        "auth config gateway_auth identity known_hosts kubo_auth profile program rpc_auth";
    assert_eq!(keys(SettingRole::Credential), credentials);
    assert_eq!(
        keys(SettingRole::Connection),
        "anonymous as_of ca conditional gateway kubo region rpc style"
    );
}

#[test]
fn disabled_kind_names_its_feature() {
    for (feature, schemes) in FEATURES {
        assert!(include_str!("../../../Cargo.toml").contains(&format!("\n{feature} = [")));
        for scheme in *schemes {
            let message = table::unknown_scheme_error(scheme);
            assert!(message.contains(&format!("cargo feature `{feature}`")), "{message}");
        }
    }
}
