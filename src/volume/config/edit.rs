//! Changes `cairn.toml` in place. An edit keeps comments, key order and CRLF line ends, and
//! atomically replaces the file with UTF-8 text.

use std::path::Path;

use cairnfs_backends::BackendSpec;
use cairnfs_base::types::ByteSize;
use cairnfs_replication::Policy;
use parking_lot::Mutex;

use super::error::ConfigError;
use super::hooks::HookConfig;
use super::local_role::LocalChange;
use super::sections::Config;
use super::source::{Source, decode};

/// Serializes edits, so that each one sees the result of the previous one.
static EDIT_LOCK: Mutex<()> = Mutex::new(());

impl Config {
    /// Applies `change` to the file, preserving comments and key order.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn edit(
        volume: &Path,
        change: impl FnOnce(&mut toml_edit::DocumentMut),
    ) -> Result<(), ConfigError> {
        Self::edit_checked(volume, |document| {
            change(document);
            Ok(())
        })
    }

    /// Like [`Config::edit`], but `change` may fail, which leaves the file untouched.
    pub(super) fn edit_checked(
        volume: &Path,
        change: impl FnOnce(&mut toml_edit::DocumentMut) -> Result<(), ConfigError>,
    ) -> Result<(), ConfigError> {
        let _editing = EDIT_LOCK.lock();
        let path = Self::path(volume);
        let io_error = |source| ConfigError::Io { path: path.clone(), source };
        let bytes = std::fs::read(&path).map_err(io_error)?;
        let text = decode(&path, &bytes)?;
        let mut document = Source::parse(&path, &text)?.into_document();
        change(&mut document)?;

        let line_end = if bytes.contains(&b'\r') { "\r\n" } else { "\n" };
        let text = document.to_string().replace('\n', line_end);
        // If the path is a symbolic link, replace its target and not the link.
        let real_path = path.canonicalize().map_err(io_error)?;
        cairnfs_base::runtime::replace_file(&real_path, text.as_bytes(), 0o666).map_err(io_error)
    }

    /// Writes the policy into the file.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn set_policy(volume: &Path, policy: &Policy) -> Result<(), ConfigError> {
        Self::edit(volume, |document| {
            document["volume"]["policy"] = toml_edit::value(policy.to_string());
        })
    }

    /// Writes a named policy into the file, or removes it.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn set_definition(
        volume: &Path,
        name: &str,
        text: Option<&str>,
    ) -> Result<(), ConfigError> {
        Self::edit(volume, |document| {
            let policies = document.entry("policies").or_insert_with(toml_edit::table);
            if let Some(text) = text {
                policies[name] = toml_edit::value(text);
            } else if let Some(policies) = policies.as_table_like_mut() {
                policies.remove(name);
            }
        })
    }

    /// Writes the list of backends into the file.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn set_backends(volume: &Path, backends: &[BackendSpec]) -> Result<(), ConfigError> {
        Self::edit(volume, |document| {
            let mut tables = toml_edit::ArrayOfTables::new();
            for spec in backends {
                let mut table = toml_edit::Table::new();
                table["id"] = toml_edit::value(spec.id.as_str());
                table["url"] = toml_edit::value(spec.url.as_str());
                tables.push(table);
            }

            if tables.is_empty() {
                document.remove("backends");
            } else {
                document["backends"] = toml_edit::Item::ArrayOfTables(tables);
            }
        })
    }

    /// Removes the `[[hooks]]` entry at `index`, counted from 0.
    #[doc(hidden)]
    pub fn remove_hook(volume: &Path, index: usize) -> Result<(), ConfigError> {
        Self::edit(volume, |document| {
            let mut tables = take_hooks(document);
            if index < tables.len() {
                tables.remove(index);
            }
            document["hooks"] = toml_edit::Item::ArrayOfTables(tables);
        })
    }

    /// Appends a `[[hooks]]` entry.
    #[doc(hidden)]
    pub fn add_hook(volume: &Path, hook: &HookConfig) -> Result<(), ConfigError> {
        let invalid = |reason: String| ConfigError::Invalid { path: Self::path(volume), reason };
        let text = toml::to_string(hook).map_err(|error| invalid(error.to_string()))?;
        let entry = text.parse::<toml_edit::DocumentMut>().map_err(|e| invalid(e.to_string()))?;

        // Write nested tables, such as `headers`, inline, so that the hook is a single block.
        let to_inline = |(key, item): (&str, &toml_edit::Item)| {
            Some((key.to_owned(), item.clone().into_value().ok()?))
        };
        let table: toml_edit::Table = entry.iter().filter_map(to_inline).collect();

        Self::edit(volume, |document| {
            let mut tables = take_hooks(document);
            tables.push(table);
            document["hooks"] = toml_edit::Item::ArrayOfTables(tables);
        })
    }

    /// Sets `access.trust_network` in the file.
    #[doc(hidden)]
    pub fn trust_network(volume: &Path) -> Result<(), ConfigError> {
        Self::edit(volume, |document| {
            let access = document.entry(super::access::SECTION).or_insert_with(toml_edit::table);
            access["trust_network"] = toml_edit::value(true);
        })
    }

    /// Writes the local store's role and cache size into the file.
    ///
    /// # Errors
    /// [`ConfigError`].
    pub fn set_local(volume: &Path, change: &LocalChange) -> Result<(), ConfigError> {
        Self::edit(volume, |document| {
            let store = document.entry("store").or_insert_with(toml_edit::table);
            if let Some(role) = change.role {
                store["role"] = toml_edit::value(role.as_str());
            }
            if let Some(ByteSize(size)) = change.cache_bytes {
                let bytes = i64::try_from(size).unwrap_or(i64::MAX);
                store["cache_bytes"] = toml_edit::value(bytes);
            }
        })
    }
}

/// Removes the `[[hooks]]` entries from `document` and returns them.
fn take_hooks(document: &mut toml_edit::DocumentMut) -> toml_edit::ArrayOfTables {
    let Some(item) = document.remove("hooks") else { return toml_edit::ArrayOfTables::new() };
    item.into_array_of_tables().unwrap_or_default()
}
