//! Converts a backend address as a user types it into the URL that is stored.
//!
//! Stored URLs are never reinterpreted: a path or URL that is already valid keeps its meaning, and
//! the settings are rewritten only if they do not parse as they are.

use std::io::ErrorKind;
use std::path::Path;

use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::path::parse_path;
use cairnfs_base::types::input::word::{keyword, parse_bool};
use cairnfs_base::types::input::zoneless::ZonelessTime;
use jiff::tz::TimeZone;
use url::Url;

use super::open::{InvalidBackendUrl, Parsed, parse};
use super::registry::url_secrets::refuse_password;
use super::settings::CONTROL_CHARACTER;

/// Settings that are stored as `1` or `0`.
const FLAGS: [&str; 14] = [
    "anonymous",
    "as_is",
    "collect",
    "complete",
    "conditional",
    "durable",
    "encrypt",
    "fetch",
    "keep",
    "packs",
    "public",
    "read_only",
    "removable",
    "versioned",
];
/// Settings whose value is a local path.
const PATHS: [&str; 5] = ["ca", "config", "identity", "known_hosts", "program"];
/// Directories in which disks are mounted, so that a missing subdirectory is a missing disk.
const MOUNT_ROOTS: [&str; 3] = ["/mnt", "/media", "/run/media"];

/// Parses a URL, or a path with optional `?settings`. A path may be relative or start with `~`.
pub(super) fn parse_input(text: &str) -> Result<Parsed, InvalidBackendUrl> {
    // This comes first, because `Url` drops the colon of `KEY:/SECRET@bucket` as an empty port.
    refuse_password(text.trim()).map_err(|reason| InvalidBackendUrl::new(text, reason))?;
    let parsed = parse_any_spelling(text)?;

    // A bucket's versions cannot be compared without requests, so `as_of=` always needs a zone.
    let as_of = parsed.url.query_pairs().find(|(key, _)| key == "as_of").and_then(|(_, time)| {
        ZonelessTime::parse(&time, Some(&TimeZone::system()), SystemClock.now())
    });
    if let Some(time) = as_of {
        let reason = time.refusal("as_of= needs one").one_line();
        return Err(InvalidBackendUrl::new(text, reason));
    }
    Ok(parsed)
}

fn parse_any_spelling(text: &str) -> Result<Parsed, InvalidBackendUrl> {
    // The settings are left out of this error, because they may hold a credential.
    let address = text.split('?').next().unwrap_or(text);
    let url = as_url(text).map_err(|reason| InvalidBackendUrl::new(address, reason))?;
    let error = match parse(&url) {
        Ok(parsed) => return Ok(parsed),
        Err(error) => error,
    };

    // The settings may only be spelled differently, so retry with their stored forms. An error
    // still quotes the URL as it was before that.
    let Some(mut normalised) = Url::parse(&url).ok().filter(|url| url.query().is_some()) else {
        return Err(error);
    };
    let settings: Vec<_> =
        normalised.query_pairs().map(|(key, value)| normalise_setting(&key, &value)).collect();
    normalised.query_pairs_mut().clear().extend_pairs(settings);
    parse(normalised.as_str())
        .map_err(|retry_error| InvalidBackendUrl { url: error.url, ..retry_error })
}

/// Converts a path to an absolute URL. Any other text is only trimmed.
fn as_url(typed: &str) -> Result<String> {
    let text = typed.trim();
    if text.is_empty() {
        return Err(usage("it is empty: write /path or file:///path"));
    }
    if text.contains(|c: char| c.is_ascii_control()) {
        return Err(usage(CONTROL_CHARACTER));
    }

    let (address, query) = match text.split_once('?') {
        Some((address, query)) if looks_like_settings(query) => (address, Some(query)),
        _ => (text, None),
    };
    // A URL such as `file://~/disk` is treated as a path, so that its `~` is expanded.
    let home_url = address.split_once("://").filter(|(scheme, path)| {
        path.starts_with('~') && matches!(keyword(scheme).as_str(), "file" | "car" | "parquet")
    });
    let is_path = address.starts_with(['/', '.', '~']) || !address.contains(':');
    let (scheme, path, query) = match home_url {
        Some((scheme, path)) => (scheme, parse_path(path)?, query),
        None if !is_path => return Ok(text.to_owned()),
        // An existing directory is meant, whatever characters its name has.
        None if !text.starts_with('~') && typed != address && Path::new(typed).is_dir() => {
            ("file", typed.into(), None)
        }
        None => ("file", parse_path(address)?, query),
    };

    let path = std::path::absolute(path).map_err(usage)?;
    let mut url = Url::from_file_path(path).map_err(|()| usage("it is not a valid path"))?;
    url.set_query(query);
    // `Url` can only build a `file:` URL from a path, so swap in the user's scheme.
    Ok(format!("{scheme}{}", &url.as_str()["file".len()..]))
}

/// Whether the text after `?` starts with `KEY=`. Otherwise the `?` is part of a name.
fn looks_like_settings(query: &str) -> bool {
    let is_key_character = |c: char| c.is_ascii_alphabetic() || matches!(c, '_' | '-' | ' ');
    query
        .split_once('=')
        .is_some_and(|(key, _)| !key.is_empty() && key.chars().all(is_key_character))
}

/// Returns the stored form of a setting. An invalid value is kept, for the parser to reject.
pub(super) fn normalise_setting(key: &str, value: &str) -> (String, String) {
    let key = keyword(key);
    let value = value.trim();
    let stored = match key.as_str() {
        key if FLAGS.contains(&key) => parse_bool(value).ok().map(|on| u8::from(on).to_string()),
        key if PATHS.contains(&key) => expand_path(value),
        "checksum" | "compress" | "lock_mode" | "scrub" | "style" => {
            Some(value.to_ascii_lowercase())
        }
        "storage_class" => Some(value.to_ascii_uppercase()),
        key if key.ends_with("auth") => normalise_secret_source(value),
        _ => None,
    };
    (key, stored.unwrap_or_else(|| value.to_owned()))
}

/// Returns the stored form of `file:PATH`, `env:NAME` or `command:COMMAND`, and `None` for any
/// other value.
fn normalise_secret_source(value: &str) -> Option<String> {
    let (source, argument) = value.split_once(':')?;
    match keyword(source).as_str() {
        "file" => expand_path(argument).map(|path| format!("file:{path}")),
        source @ ("env" | "command") => Some(format!("{source}:{}", argument.trim())),
        _ => None,
    }
}

/// Expands a leading `~`. Returns `None` if the path is invalid, or the result is not UTF-8.
fn expand_path(path: &str) -> Option<String> {
    Some(parse_path(path).ok()?.to_str()?.to_owned())
}

/// Refuses to create a backend at `path` if its parent is missing, which usually means that a disk
/// is not mounted.
///
/// With `has_domain`, one missing level is allowed outside the usual mount directories: trials and
/// tests simulate disks as `DIR/disk-b/cairn?domain=b`.
pub(super) fn refuse_missing_parent(path: &Path, has_domain: bool) -> Result<()> {
    let is_missing =
        |dir: &&Path| dir.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let missing: Vec<&Path> = path.ancestors().skip(1).take_while(is_missing).collect();
    let Some(parent) = missing.first() else { return Ok(()) };
    let Some(topmost_missing) = missing.last() else { return Ok(()) };
    let may_be_disk = topmost_missing.parent() == Some(Path::new("/"))
        || MOUNT_ROOTS.iter().any(|root| topmost_missing.starts_with(root));
    if has_domain && missing.len() == 1 && !may_be_disk {
        return Ok(());
    }

    Err(usage(format!(
        "the directory {} does not exist; mount the disk if it is not mounted, or create {} first",
        topmost_missing.display(),
        parent.display()
    )))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::spec::BackendSpec;

    fn spec(text: &str) -> BackendSpec {
        BackendSpec::parse(text, &[]).unwrap()
    }

    #[test]
    fn typed_addresses_equal_their_urls() {
        let home = std::env::home_dir().unwrap();
        let home = home.to_str().unwrap().trim_end_matches('/');
        for (typed, url) in [
            ("/mnt/x?domain=z&id=y", "file:///mnt/x?domain=z&id=y".to_owned()),
            (" /mnt/x\n", "file:///mnt/x".to_owned()),
            (
                " FILE:///mnt/x?Read-Only=Yes&packs=off",
                "file:///mnt/x?read_only=1&packs=0".to_owned(),
            ),
            ("~/u3", format!("{home}/u3")),
            ("car://~/u3?domain=a:b", format!("car://{home}/u3?domain=a:b")),
            ("IPFS://h?auth=file:~/key", format!("ipfs://h?auth=file:{home}/key")),
        ] {
            assert_eq!(spec(typed), spec(&url), "{typed}");
        }
        assert_eq!(BackendSpec::given_id("/mnt/x?id=y").unwrap().unwrap().as_str(), "y");

        let limited = spec("/x?bandwidth=1.5 MiB/s&stop=1.5TB&gather=2S").settings();
        assert_eq!(
            (limited.bandwidth, limited.stop_bytes),
            (Some(3 << 19), Some(1_500_000_000_000))
        );

        let change = BTreeMap::from([("Collect".to_owned(), "No".to_owned())]);
        assert_eq!(spec("/x?collect=1").with(&change).unwrap().url, "file:///x?collect=0");

        for (text, cause) in [
            ("/mnt/x?domian=z", "did you mean `domain`?"),
            ("/mnt/x?stop=1,5TB", "comma is ambiguous"),
            ("/mnt/x?token=hidden", "not allowed in a URL"),
            ("~you/x", "full path"),
        ] {
            let error = BackendSpec::parse(text, &[]).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains("hidden"), "{error}");
        }
    }

    #[test]
    fn existing_and_configured_paths_keep_their_meaning() {
        let dir = tempfile::tempdir().unwrap();
        let odd = dir.path().join("x?domain=z");
        let text = odd.to_str().unwrap();
        let url = BackendSpec::configured_url(text).unwrap();
        assert_eq!(BackendSpec { url, ..spec("/x") }.path().unwrap(), odd);
        std::fs::create_dir(&odd).unwrap();
        assert_eq!(spec(text).path().unwrap(), odd);
        assert!(BackendSpec::configured_url("disk-b").unwrap_err().reason.contains("absolute"));
    }

    #[test]
    fn a_missing_parent_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let check = |path: &str, domain| refuse_missing_parent(&dir.path().join(path), domain);
        check("cairn", false).unwrap();
        check("disk/cairn", true).unwrap();
        assert!(check("disk/cairn", false).unwrap_err().to_string().contains("mount the disk"));
        assert!(check("not/mounted/cairn", true).is_err());
        assert!(check("/media/no-such-disk/cairn", true).is_err());
    }
}
