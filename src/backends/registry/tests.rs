//! Tests of the built-in descriptors. Those that register a kind are in `tests/registration.rs`.

use std::collections::BTreeSet;

use url::Url;

use super::setting::{GENERAL, POLICY, Setting, SettingRole};
use super::table;
use crate::kinds::{BUILT_IN, FEATURES};
use crate::spec::BackendSpec;

#[test]
fn built_in_kinds_are_valid_and_distinct() {
    let mut names = BTreeSet::new();
    let mut schemes = BTreeSet::new();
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
        BackendSpec::parse(&format!("file:///x?{key}={example}"), &[]).unwrap();
    }
}

#[test]
fn built_in_access_settings_keep_their_roles() {
    let keys = |role: SettingRole| {
        let settings = BUILT_IN.iter().flat_map(|kind| kind.settings);
        let keys: BTreeSet<_> =
            settings.filter(|setting| setting.role == role).map(|setting| setting.key).collect();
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
        assert!(include_str!("../Cargo.toml").contains(&format!("\n{feature} = [")));
        for scheme in *schemes {
            let message = table::unknown_scheme_error(scheme);
            assert!(message.contains(&format!("cargo feature `{feature}`")), "{message}");
        }
    }
}

#[test]
fn feature_lists_every_scheme_of_its_kinds() {
    for kind in BUILT_IN {
        let feature = table::feature_for_scheme(kind.default_scheme());
        for (scheme, _) in kind.schemes {
            assert_eq!(table::feature_for_scheme(scheme), feature, "{scheme}");
        }
    }
}
