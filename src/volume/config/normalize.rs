//! Checks the structure of `cairn.toml`, and converts each value from the form that was typed to
//! the form that its field deserializes from.
//!
//! For example, a duration that was typed with a unit becomes a plain number. This runs before
//! serde, so that an error can name its line and suggest a correction.

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::BackendId;
use cairnfs_base::types::input::word::{closest, keyword};
use cairnfs_replication::canonical_rule;
use toml::{Table, Value};

use super::error::ConfigError;
use super::keys::{KEYS, Key, OTHER_SECTIONS, SECONDS, unknown_key, unknown_section};
use super::source::Source;
use super::value::Kind;

/// Normalizes the whole file in place. Fails at the first unknown section, unknown key or bad
/// value, with its line in `source`.
pub(super) fn normalize(table: &mut Table, source: &Source<'_>) -> Result<(), ConfigError> {
    for (section, value) in table.iter_mut() {
        let section = section.as_str();
        let fail = |reason: String| Err(source.error(&[section], reason));
        let is_known =
            OTHER_SECTIONS.contains(&section) || KEYS.iter().any(|key| key.section == section);
        match (section, value) {
            ("backends", Value::Array(entries)) => normalize_backends(entries, source)?,
            ("hooks", Value::Array(entries)) => normalize_hooks(entries, source)?,
            ("schedules", Value::Array(entries)) => normalize_schedules(entries),
            ("backup_targets", Value::Array(_)) => {}
            ("backends" | "hooks" | "schedules" | "backup_targets", _) => {
                return fail(format!("start each entry with [[{section}]], in double brackets"));
            }
            ("policies", Value::Table(policies)) => normalize_policies(policies, source)?,
            (_, Value::Table(keys)) if is_known => normalize_section(section, keys, source)?,
            _ if is_known => {
                return fail(format!(
                    "`{section}` is a section: write [{section}] on its own line"
                ));
            }
            (_, Value::Table(_) | Value::Array(_)) => return fail(unknown_section(section)),
            _ => return fail(unknown_key("", section)),
        }
    }

    Ok(())
}

/// Converts each value of an ordinary section according to the kind of its key.
fn normalize_section(
    section: &str,
    keys: &mut Table,
    source: &Source<'_>,
) -> Result<(), ConfigError> {
    for (name, value) in keys.iter_mut() {
        let fail = |reason: String| source.error(&[section, name], reason);
        let key = Key::find(section, name).map_err(|error| fail(error.into()))?;
        let converted = key.kind.convert(value, source.float_text(&[section, name]));
        *value = converted.map_err(|cause| fail(format!("{section}.{name}: {cause}")))?;
    }
    Ok(())
}

fn normalize_policies(policies: &mut Table, source: &Source<'_>) -> Result<(), ConfigError> {
    for (name, value) in policies.iter_mut() {
        let text = value.as_str().ok_or_else(|| {
            let reason = format!("[policies] {name}: expected text such as \"min=3,target=3\"");
            source.error(&["policies", name], reason)
        })?;
        *value = canonical_rule(text).into();
    }
    Ok(())
}

/// Converts the durations and alarm names of each `[[hooks]]` entry, and requires `command` to be a
/// list.
fn normalize_hooks(entries: &mut [Value], source: &Source<'_>) -> Result<(), ConfigError> {
    for (index, entry) in entries.iter_mut().enumerate() {
        for (name, value) in entry.as_table_mut().into_iter().flat_map(Table::iter_mut) {
            let fail = |cause: String| {
                source.error(&["hooks", &index.to_string(), name], format!("hooks.{name}: {cause}"))
            };
            if name.ends_with("_s") {
                let float_text = source.float_text(&["hooks", &index.to_string(), name]);
                *value = SECONDS.convert(value, float_text).map_err(|error| fail(error.into()))?;
            } else if name == "on" {
                let alarms = Kind::List.convert(value, None).map_err(|error| fail(error.into()))?;
                let alarms = alarms.as_array().into_iter().flatten().filter_map(Value::as_str);
                *value = alarms.map(keyword).collect::<Vec<_>>().into();
            } else if name == "command" && value.is_str() {
                let cause =
                    "write the program and its arguments as a list: [\"/path\", \"argument\"]";
                return Err(fail(cause.to_owned()));
            }
        }
    }

    Ok(())
}

/// Converts the alternative notations of a schedule's values, such as a single key for a list of
/// keys. Invalid values are left for deserialization to reject.
fn normalize_schedules(entries: &mut [Value]) {
    for (name, value) in entries.iter_mut().filter_map(Value::as_table_mut).flatten() {
        *value = match (name.as_str(), &*value) {
            ("task" | "compress", Value::String(word)) => keyword(word).into(),
            ("encrypt_to", Value::String(key)) => vec![key.clone()].into(),
            // An unquoted `02:30:00` is a TOML time, but the field takes the text `02:30`.
            ("at", Value::Datetime(time)) if time.date.is_none() => {
                time.to_string().get(.."HH:MM".len()).unwrap_or_default().into()
            }
            ("every" | "sample" | "keep_within", Value::Integer(number)) => {
                number.to_string().into()
            }
            // Except for `keep_within`, the `keep_` keys are counts, which may have been quoted.
            (_, Value::String(text)) if name.starts_with("keep_") && name != "keep_within" => {
                text.trim().parse().map_or_else(|_| value.clone(), Value::Integer)
            }
            _ => continue,
        };
    }
}

/// Checks that each `[[backends]]` entry has a unique `id`, a valid `url` and no other key.
fn normalize_backends(entries: &mut [Value], source: &Source<'_>) -> Result<(), ConfigError> {
    let mut ids: Vec<BackendId> = Vec::new();
    for (index, entry) in entries.iter_mut().enumerate() {
        let fail = |name: &str, reason: String| {
            source.error(&["backends", &index.to_string(), name], reason)
        };
        let Some(keys) = entry.as_table_mut() else {
            return Err(fail("", "start each backend with [[backends]], then id and url".into()));
        };
        if let Some(name) = keys.keys().find(|name| !matches!(name.as_str(), "id" | "url")) {
            let hint = match closest(name, ["id", "url"]) {
                Some(suggestion) => format!("did you mean `{suggestion}`?"),
                None => {
                    format!("a backend has `id` and `url`, and settings go in the URL (?{name}=)")
                }
            };
            return Err(fail(name, format!("unknown key `{name}` in [[backends]]; {hint}")));
        }

        let required_text = |name: &str, example: &str| {
            keys.get(name).and_then(Value::as_str).ok_or_else(|| {
                let cause = if keys.contains_key(name) { "must be text" } else { "is missing" };
                fail(name, format!("backends.{name} {cause}; write {name} = \"{example}\""))
            })
        };

        let id = required_text("id", "disk-b")?;
        let url = required_text("url", "file:///mnt/disk-b/cairn")?;
        let id: BackendId =
            id.trim().parse().map_err(|e| fail("id", format!("backends.id: {e}")))?;
        let url = BackendSpec::configured_url(url)
            .map_err(|e| fail("url", format!("backends.url: {e}")))?;
        if ids.contains(&id) {
            return Err(fail("id", format!("backends.id: two backends have the id `{id}`")));
        }

        keys.insert("id".into(), id.as_str().into());
        keys.insert("url".into(), url.into());
        ids.push(id);
    }

    Ok(())
}
