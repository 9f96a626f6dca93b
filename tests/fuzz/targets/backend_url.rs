//! Fuzzes backend URL parsing. No backend is opened and no connection is made.

#![no_main]

use cairnfs_backends::{BackendSpec, kind_of};

libfuzzer_sys::fuzz_target!(|text: &str| {
    let spec = match BackendSpec::parse(text, &[]) {
        Ok(spec) => spec,
        Err(error) => return assert!(!error.to_string().contains(['\n', '\x1b']), "{error:?}"),
    };
    // The stored form is parsed again at every mount.
    let stored = BackendSpec::parse(&spec.url, &[]).expect("the stored URL parses");
    assert!(stored.is_same_location(&spec), "{stored:?} is not at {spec:?}");
    assert_eq!(kind_of(&stored.url), kind_of(&spec.url));
    for derived in [spec.read_only(), spec.with_auth_of(&stored), spec.moved_to(&stored)] {
        assert!(derived.is_same_location(&spec), "{derived:?} is not at {spec:?}");
    }
    std::hint::black_box((spec.settings(), spec.path(), spec.without_auth()));
});
