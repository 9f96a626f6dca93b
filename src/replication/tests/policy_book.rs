//! Tests of named policies, rule inheritance and policy merging.

use std::collections::BTreeMap;

use cairnfs_metadata::MetadataError;

use crate::{Domain, Level, Policy, PolicyBook, TooManyPolicies, check_definition, expression};

type SavedExpressions = Vec<(u32, String)>;

fn definitions(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
}

fn rules(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|rule| (*rule).to_owned()).collect()
}

impl From<TooManyPolicies> for MetadataError {
    fn from(error: TooManyPolicies) -> Self {
        Self::Checkpoint(error.to_string())
    }
}

fn number(book: &PolicyBook, saved: &mut SavedExpressions, rule_texts: &[&str]) -> u32 {
    let mut save = |n: u32, text: &str| {
        saved.push((n, text.to_owned()));
        Ok::<_, MetadataError>(())
    };
    book.number_of(&expression("", &rules(rule_texts)), &mut save).unwrap()
}

#[test]
fn rule_holds_against_what_it_inherits() {
    let book = PolicyBook::default();
    for (inherited, rule, expected) in [
        ("min=2,target=2,max=2", "min=3,target=3", "min=3,target=3,max=3"),
        ("min=3,target=4", "max=2,exclude=c", "min=2,target=2,max=2,exclude=c"),
        ("prefer=a/b", "exclude=a", "prefer=b,exclude=a"),
        ("exclude=a", "prefer=a/b,target=4", "target=4,prefer=b,exclude=a"),
        ("strategy=cost", "weights=a:0", "strategy=custom,weights=a:0"),
        ("strategy=custom,weights=a:2", "strategy=cost", "strategy=cost"),
        ("level=TIERED,tiers=ssd:2", "min=3", "min=3"),
        ("min=1,target=1,max=1", "tiers=ssd:3", "min=1,target=1,max=3,tiers=ssd:3"),
    ] {
        let resolved = book.resolve(&inherited.parse().unwrap(), &rules(&[rule]));
        assert_eq!(resolved.policy, expected.parse().unwrap(), "{rule} below {inherited}");
        assert!(resolved.steps[0].1.as_deref().unwrap().contains("contradicts"));
    }
}

#[test]
fn a_name_resets_and_parts_after_it_override() {
    let book = PolicyBook::default();
    let base = Policy { target: 4, ..Policy::default() };
    book.define(&base, &definitions(&[("archive", "min=3,level=ALL")])).unwrap();
    let policy = |rule_texts: &[&str]| book.resolve(&base, &rules(rule_texts)).policy;

    assert_eq!(policy(&[]), base);

    let archive = Policy { min: 3, level: Level::All, ..base.clone() };
    assert_eq!(policy(&["wait_on=fsync", "archive"]), archive, "a name resets earlier settings");
    assert_eq!(policy(&["archive,target=5"]).target, 5);
    assert_eq!(policy(&["archive", "target=5"]).min, 3);

    let unknown = book.resolve(&base, &rules(&["max=7", "gone,target=6"]));
    assert_eq!(
        (unknown.policy.max, unknown.policy.target),
        (7, 6),
        "settings override inherited values"
    );
    assert!(unknown.steps[1].1.as_deref().unwrap().contains("`gone` is not defined"));

    let invalid = book.resolve(&base, &rules(&["min=x", "max=7"]));
    assert_eq!((invalid.policy.min, invalid.policy.max), (2, 7), "an invalid rule is skipped");

    let error = book.check_rule(&base, &base, "gone,min=1").unwrap_err().to_string();
    assert!(error.contains("archive are defined"), "{error}");
    assert!(
        book.check_rule(&base, &base, "archive,target=2").is_err(),
        "a target below min is rejected"
    );

    assert!(
        check_definition(&base, "a", "archive,min=2").is_err(),
        "a definition cannot name a policy"
    );
    assert!(check_definition(&base, "Archive", "min=2").is_err());
    assert!(book.define(&base, &definitions(&[("x", "min=9")])).is_err());
    assert_eq!(book.definitions().len(), 1, "a rejected definition changes nothing");
}

#[test]
fn redefinition_updates_existing_policy_ids() {
    let book = PolicyBook::default();
    let mut saved = Vec::new();
    let base = Policy::default();
    book.define(&base, &definitions(&[("archive", "min=3")])).unwrap();

    let archive = number(&book, &mut saved, &["archive"]);
    let overridden = number(&book, &mut saved, &[" archive ", "", "max=9, "]);
    assert_eq!(number(&book, &mut saved, &["archive"]), archive);
    assert_eq!(saved, [(1, "archive".to_owned()), (2, "archive;max=9".to_owned())]);
    assert_eq!((book.of(&[archive]).min, book.of(&[overridden]).max), (3, 9));

    book.define(&Policy { max: 8, ..base.clone() }, &definitions(&[("archive", "min=1")])).unwrap();
    assert_eq!((book.of(&[archive]).min, book.of(&[archive]).max), (1, 8));
    assert_eq!(book.of(&[]).max, 8);

    book.define(&base, &definitions(&[])).unwrap();
    assert_eq!(*book.of(&[archive]), base, "the policy inherits from the base");
    assert_eq!(book.of(&[overridden]).max, 9);
    assert_eq!(book.undefined().into_iter().collect::<Vec<_>>(), ["archive"]);

    let reopened = PolicyBook::new(saved);
    reopened.define(&base, &definitions(&[("archive", "min=2,target=2")])).unwrap();
    assert_eq!(reopened.of(&[archive]).target, 2);
    assert_eq!(number(&reopened, &mut Vec::new(), &["archive"]), archive);
    assert_eq!(*reopened.of(&[999]), base, "an unknown ID resolves to the base");
}

#[test]
fn merged_policy_satisfies_every_input() {
    let book = PolicyBook::default();
    let mut saved = Vec::new();
    let base: Policy = "min=1,target=3,max=4".parse().unwrap();
    book.define(&base, &definitions(&[])).unwrap();
    let strict = number(&book, &mut saved, &["min=2,target=2,level=ALL,exclude=x/y,prefer=p"]);
    let wide = number(&book, &mut saved, &["target=4,max=9,distinct=site,exclude=y/z,prefer=x"]);
    let volume_policy = number(&book, &mut saved, &[]);
    assert_eq!(volume_policy, 0);

    let merged = book.of(&[strict, wide]);
    let expected: Policy =
        "min=2,target=4,max=9,level=ALL,distinct=site,exclude=y,prefer=p/x".parse().unwrap();
    assert_eq!(*merged, expected);

    let with_volume_policy = book.of(&[0, strict]);
    assert_eq!(
        (with_volume_policy.min, with_volume_policy.target, with_volume_policy.max),
        (2, 3, 4)
    );
    assert!(with_volume_policy.exclude.is_empty(), "the volume policy excludes nothing");
    assert_eq!(with_volume_policy.distinct, Domain::Device);

    let tied = number(&book, &mut saved, &["min=2,target=2,level=SINGLE"]);
    assert_eq!(book.of(&[strict, tied]).level, Level::All, "the lowest ID wins a tie");

    let many: Vec<u32> = (1..=40)
        .map(|n| number(&book, &mut saved, &[&format!("target=40,max=40,min={n}")]))
        .collect();
    let mut strictest = many.clone();
    assert!(book.keep_strictest(&mut strictest) && strictest == many[24..], "{strictest:?}");
    assert!(!book.keep_strictest(&mut strictest));
}

#[test]
fn names_override_mount_options_and_long_rules_are_cut() {
    let book = PolicyBook::default();
    let base = Policy::default();
    book.define(&base, &definitions(&[("archive", "min=3")])).unwrap();
    let text = expression("target=4", &rules(&["archive"]));
    assert_eq!(text, "@target=4;archive");

    let save = |_: u32, _: &str| Ok::<_, MetadataError>(());
    let policy = book.of(&[book.number_of(&text, save).unwrap()]);
    assert_eq!((policy.min, policy.target), (3, 4));

    let many_rules: Vec<String> =
        (0..2000).map(|n| format!("min=1,target={}", n % 5 + 1)).collect();
    let truncated = expression("", &many_rules);
    assert!(truncated.len() <= 8192 && truncated.ends_with("target=5"), "{}", truncated.len());

    let mut named = many_rules.clone();
    named.push("archive,max=7".into());
    assert_eq!(expression("", &named), "archive,max=7");

    // Once the book is full, only an expression equivalent to an existing one gets a number.
    let mut last = Ok(0);
    for n in 0..20_000u32 {
        last = book.number_of(&expression("", &rules(&[&format!("prefer=b{n}")])), save);
        if last.is_err() {
            break;
        }
    }
    assert!(last.is_err(), "{last:?}");
    assert!(book.number_of("prefer=b1;prefer=b2", save).is_ok());
}
