//! Edits the parts of `cairn.toml` that concern backups: the named entries of `[[schedules]]` and
//! `[[backup_targets]]`, `backup.folders`, and the `[restore_points]` section that a new volume gets.

use std::path::Path;

use cairnfs_archive::backup::schedule::ScheduleSpec;
use toml_edit::{ArrayOfTables, DocumentMut, Item};

use super::sections::{BACKUP, NEW_VOLUME, RESTORE_POINTS};
use crate::config::error::ConfigError;
use crate::config::sections::Config;

const SECTION: &str = "schedules";

fn invalid_config(volume: &Path, reason: &dyn std::fmt::Display) -> ConfigError {
    ConfigError::Invalid { path: Config::path(volume), reason: reason.to_string() }
}

fn parse_document(volume: &Path, text: &str) -> Result<DocumentMut, ConfigError> {
    text.parse().map_err(|error: toml_edit::TomlError| invalid_config(volume, &error))
}

fn has_name(table: &toml_edit::Table, name: &str) -> bool {
    table.get("name").and_then(Item::as_str) == Some(name)
}

/// Gives the entry `name` the keys of `entry`, and appends it to `tables` if it is missing.
fn insert_or_update(tables: &mut ArrayOfTables, name: &str, entry: &DocumentMut) {
    if !tables.iter().any(|table| has_name(table, name)) {
        tables.push(entry.iter().map(|(key, value)| (key, value.clone())).collect());
    }

    for table in tables.iter_mut().filter(|table| has_name(table, name)) {
        // Keys are changed one by one, which keeps the comments above them.
        table.retain(|key, _| entry.contains_key(key));
        for (key, value) in entry.as_table() {
            table[key] = value.clone();
        }
    }
}

impl Config {
    /// Writes `backup.folders`. Unlike [`Config::set`], it accepts paths with spaces and commas.
    #[doc(hidden)]
    pub fn set_backup_folders(volume: &Path, folders: &[String]) -> Result<(), ConfigError> {
        Self::edit_checked(volume, |document| {
            let folders: toml_edit::Array = folders.iter().map(String::as_str).collect();
            document.entry(BACKUP).or_insert_with(toml_edit::table)["folders"] =
                toml_edit::value(folders);
            Ok(())
        })
    }

    /// Turns automatic restore points on.
    pub(crate) fn enable_restore_points(volume: &Path) -> Result<(), ConfigError> {
        let mut section = parse_document(volume, &format!("\n{NEW_VOLUME}"))?;
        Self::edit(volume, |document| {
            if let Some(Item::Table(mut table)) = section.remove(RESTORE_POINTS) {
                // Its position refers to the document that it was parsed from.
                table.set_position(None);
                document[RESTORE_POINTS] = Item::Table(table);
            }
        })
    }

    /// Adds or replaces the schedule `name`, or removes it if `spec` is `None`.
    #[doc(hidden)]
    pub fn set_schedule(
        volume: &Path,
        name: &str,
        spec: Option<&ScheduleSpec>,
    ) -> Result<(), ConfigError> {
        Self::set_entry(volume, SECTION, name, spec)
    }

    /// Adds or replaces the entry `name` of `[[section]]`, or removes it if `value` is `None`.
    pub(super) fn set_entry(
        volume: &Path,
        section: &str,
        name: &str,
        value: Option<&impl serde::Serialize>,
    ) -> Result<(), ConfigError> {
        let text =
            value.map(toml::to_string).transpose().map_err(|e| invalid_config(volume, &e))?;
        let entry = text.map(|text| parse_document(volume, &text)).transpose()?;
        Self::edit_checked(volume, |document| {
            let item = document.remove(section).unwrap_or_else(|| ArrayOfTables::new().into());
            let mut tables = match item.into_array_of_tables() {
                Ok(tables) => tables,
                // `schedules = []` is another way to write that there are none.
                Err(item) if item.as_array().is_some_and(toml_edit::Array::is_empty) => {
                    ArrayOfTables::new()
                }
                Err(_) => {
                    return Err(invalid_config(
                        volume,
                        &format!("start each entry with [[{section}]]"),
                    ));
                }
            };

            if let Some(entry) = &entry {
                insert_or_update(&mut tables, name, entry);
            } else {
                tables.retain(|table| !has_name(table, name));
            }

            if !tables.is_empty() {
                document[section] = Item::ArrayOfTables(tables);
            }
            Ok(())
        })
    }
}
