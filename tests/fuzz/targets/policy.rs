//! Fuzzes policy parsing, alone and as the rules of nested directories (separated by `;`).

#![no_main]

use cairnfs_replication::{Policy, PolicyBook, check_definition, expression};

libfuzzer_sys::fuzz_target!(|text: &str| {
    match text.parse::<Policy>() {
        Ok(policy) => assert_eq!(policy.to_string().parse::<Policy>(), Ok(policy)),
        Err(error) => assert!(!error.to_string().contains(['\n', '\x1b']), "{error:?}"),
    }
    let base = Policy::default();
    let rules: Vec<String> = text.split(';').map(str::to_owned).collect();
    drop(check_definition(&base, "name", text));
    let book = PolicyBook::new(vec![(1, text.to_owned()), (2, expression("", &rules))]);
    drop(book.check_rule(&base, &base, text));
    std::hint::black_box((book.resolve(&base, &rules), book.of(&[0, 1, 2])));
});
