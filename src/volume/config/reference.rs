//! Generates the tables of the configuration reference, and checks that the page has them.
//!
//! After changing a setting, run this test with `CAIRN_UPDATE_DOCS=1` to rewrite the page.

use std::fmt::Write;

use super::keys::{KEYS, Key};
use super::load::Settings;
use super::runtime_settings::RuntimeSettings;
use super::value::Kind;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/configuration.md");
const BEGIN: &str = "<!-- Generated from src/volume/config/keys.rs; CAIRN_UPDATE_DOCS=1 cargo test rewrites it. -->\n";
const END: &str = "<!-- End of the generated part. -->\n";

fn type_name(kind: Kind) -> String {
    match kind {
        Kind::Boolean => "boolean".into(),
        Kind::Count(_) => "number".into(),
        Kind::Percent => "percent".into(),
        Kind::Size => "size".into(),
        Kind::Rate => "rate".into(),
        Kind::Time(unit) => format!("duration ({})", unit.name()),
        Kind::Amount => "amount".into(),
        Kind::Choice(words) => format!("`{}`", words.join("` or `")),
        Kind::Path => "path".into(),
        Kind::Address => "listen address".into(),
        Kind::LogFilter => "log level".into(),
        Kind::Policy => "policy".into(),
        Kind::Text => "text".into(),
        Kind::List => "list".into(),
    }
}

fn defaults() -> toml::Table {
    toml::Table::try_from(Settings::default()).unwrap()
}

fn tables() -> String {
    let defaults = defaults();
    let mut text = String::new();
    for section in KEYS.chunk_by(|one, next| one.section == next.section) {
        writeln!(text, "\n## `[{}]`\n", section[0].section).unwrap();
        text.push_str("| key and variable | type | default | applies | description |\n");
        text.push_str("|---|---|---|---|---|\n");
        for key @ Key { section, name, kind, description, .. } in section {
            let default = kind.notation(&defaults[*section][*name]);
            let is_live = RuntimeSettings::has(&key.full_name())
                || *kind == Kind::Policy
                || *section == "backup"
                || *section == "access" && !matches!(*name, "mount_flags" | "former_owner");
            let applies = if is_live { "now" } else { "next mount" };
            let variable = key.variable();
            let kind = type_name(*kind);
            writeln!(
                text,
                "| `{name}`<br>`{variable}` | {kind} | `{default}` | {applies} | {description} |"
            )
            .unwrap();
        }
    }

    text + "\n"
}

#[test]
fn page_is_current() {
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (before, rest) = page.split_once(BEGIN).unwrap();
    let (_, after) = rest.split_once(END).unwrap();
    let current = [before, BEGIN, &tables(), END, after].concat();
    if std::env::var_os("CAIRN_UPDATE_DOCS").is_some() {
        std::fs::write(PAGE, current).unwrap();
    } else {
        assert!(page == current, "{PAGE} is stale; run this test with CAIRN_UPDATE_DOCS=1");
    }
}

#[test]
fn every_setting_is_in_the_table() {
    let defaults = defaults();
    let mut count = 0;
    for (section, keys) in &defaults {
        for (name, default) in keys.as_table().into_iter().flatten() {
            let key = Key::find(section, name).unwrap();
            assert_eq!(key.kind.convert(default, None).as_ref(), Ok(default), "{section}.{name}");
            count += 1;
        }
    }
    assert_eq!(count, KEYS.len());
}
