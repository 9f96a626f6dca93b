//! Log setup: level filter, output format and destination.
//!
//! The user gives either a plain level, which applies only to Cairn's own modules, or a filter in
//! `RUST_LOG` syntax. Either is validated first, so that a typing mistake cannot silence the log.

use std::fs::OpenOptions;
use std::io::IsTerminal;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, fmt};

use crate::types::error::{Error, Result, usage};

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.trim().to_ascii_lowercase().as_str() {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err(format!("`{text}` is not a log format: use text or json")),
        }
    }
}

/// The destination of log lines.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum LogTarget {
    /// Standard error.
    #[default]
    Stderr,
    /// A file opened for appending. It is created with mode 0600, because logs contain file names.
    File(PathBuf),
}

/// These libraries log signing credentials at verbose levels, so they are always capped at warn.
const CAPPED_LIBRARIES: &str = "reqsign_core=warn,reqsign_aws_core=warn,reqsign_aws_v4=warn";

/// The modules that a filter can name after `cairnfs::`, with the paths that their events have. The
/// others are in the root crate, so their paths already begin with `cairnfs::`.
const MODULE_PATHS: &[(&str, &str)] = &[
    ("admin", "cairnfs_admin"),
    ("archive", "cairnfs_archive"),
    ("backends", "cairnfs_backends"),
    ("config", "cairnfs_volume::config"),
    ("content", "cairnfs_base::content"),
    ("fuse", "cairnfs_vfs::fuse"),
    ("metadata", "cairnfs_metadata"),
    ("node", "cairnfs_backends::node"),
    ("protocol", "cairnfs_volume::protocol"),
    ("replication", "cairnfs_replication"),
    ("runtime", "cairnfs_base::runtime"),
    ("store", "cairnfs_store"),
    ("telemetry", "cairnfs_base::telemetry"),
    ("types", "cairnfs_base::types"),
    ("vfs", "cairnfs_vfs"),
    ("volume", "cairnfs_volume"),
];

/// Validates a level or a filter, and returns it with the standard level names.
///
/// `EnvFilter` takes any unknown word for a module name, so `warning` would silence the log.
pub fn parse_log_filter(text: &str) -> Result<String> {
    let text = text.trim();
    // Span filters have their own commas and equals signs.
    let filter = if text.contains('[') {
        text.to_owned()
    } else {
        let directives = text.split(',').map(str::trim).filter(|directive| !directive.is_empty());
        directives.map(parse_directive).collect::<Result<Vec<_>>>()?.join(",")
    };
    EnvFilter::try_new(&filter).map_err(|_| invalid_level(text))?;
    Ok(filter)
}

/// Replaces the module names in `filter` with the paths in their crates.
///
/// `cairnfs` alone needs no replacement: a filter matches by prefix, and all crates begin with it.
fn with_crate_paths(filter: &str) -> String {
    let mut filter = filter.to_owned();
    for (module, path) in MODULE_PATHS {
        filter = filter.replace(&format!("cairnfs::{module}"), path);
    }
    filter
}

/// Validates one part of a filter: `LEVEL`, `MODULE` or `MODULE=LEVEL`.
fn parse_directive(directive: &str) -> Result<String> {
    match directive.split_once('=') {
        Some((module, level)) => Ok(format!("{}={}", module.trim(), parse_level(level)?)),
        None if directive == "cairnfs" || directive.contains("::") => Ok(directive.to_owned()),
        None => parse_level(directive),
    }
}

/// Returns the standard name of a level, and accepts common synonyms.
fn parse_level(word: &str) -> Result<String> {
    match word.trim().to_ascii_lowercase().as_str() {
        "warning" => Ok("warn".to_owned()),
        "err" => Ok("error".to_owned()),
        "none" => Ok("off".to_owned()),
        level if !level.is_empty() && level.parse::<LevelFilter>().is_ok() => Ok(level.to_owned()),
        _ => Err(invalid_level(word)),
    }
}

fn invalid_level(word: &str) -> Error {
    usage(format!(
        "`{word}` is not a log level: use error, warn, info, debug, trace or off, or a filter \
         such as info,cairnfs::backends=debug"
    ))
}

/// Calls [`init_logging_to`] with standard error as the target.
///
/// # Errors
/// Fails if `filter` does not parse.
pub fn init_logging(filter: &str, format: LogFormat) -> Result<(), String> {
    init_logging_to(filter, format, &LogTarget::Stderr)
}

/// Starts logging. `filter` is a level or a `tracing_subscriber::EnvFilter` expression, such as
/// `info,cairnfs::replication=debug`. Later calls have no effect.
///
/// # Errors
/// Fails if `filter` does not parse or the file cannot be opened.
pub fn init_logging_to(filter: &str, format: LogFormat, target: &LogTarget) -> Result<(), String> {
    let filter = &parse_log_filter(filter)?;
    // A plain level applies only to Cairn; libraries log warnings and errors.
    let is_level = filter.parse::<tracing::Level>().is_ok();
    // `fuser::reply` logs an error when the kernel rejects a reply because the caller was killed,
    // which is harmless. A closed connection is reported by the code that uses the connection.
    let directives = if is_level {
        format!("warn,fuser=error,fuser::reply=off,russh_sftp=error,cairnfs={filter}")
    } else {
        with_crate_paths(filter)
    };

    let filter =
        EnvFilter::try_new(format!("{directives},{CAPPED_LIBRARIES}")).map_err(|error| {
            format!("log level `{filter}`: {error}; use error, warn, info, debug or trace")
        })?;
    let (writer, colour) = match target {
        LogTarget::Stderr => (BoxMakeWriter::new(std::io::stderr), std::io::stderr().is_terminal()),
        LogTarget::File(path) => {
            let opened = OpenOptions::new().append(true).create(true).mode(0o600).open(path);
            let file = opened
                .map_err(|error| format!("cannot open the log {}: {error}", path.display()))?;
            (BoxMakeWriter::new(Arc::new(file)), false)
        }
    };

    let registry = tracing_subscriber::registry().with(filter).with(super::repeats::RepeatFilter);
    let started = match format {
        LogFormat::Text => {
            let lines = fmt::layer().with_writer(writer).with_ansi(colour).with_target(false);
            registry.with(lines).try_init()
        }
        LogFormat::Json => registry.with(fmt::layer().json().with_writer(writer)).try_init(),
    };

    // If a subscriber is already installed, as in tests, keep it.
    started.or(Ok(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_are_normalized_or_refused() {
        for (typed, filter) in [
            (" Warning ", "warn"),
            ("INFO, cairnfs::vfs = warning", "info,cairnfs::vfs=warn"),
            ("cairnfs::backends", "cairnfs::backends"),
        ] {
            assert_eq!(parse_log_filter(typed).unwrap(), filter);
        }

        for typed in ["verbose", "inf", "info,degub"] {
            assert!(
                parse_log_filter(typed).unwrap_err().to_string().contains("not a log level"),
                "{typed}"
            );
        }
    }

    #[test]
    fn filter_selects_a_module_in_its_crate() {
        let enabled = |filter: &str| {
            let filter = EnvFilter::new(with_crate_paths(filter));
            tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
                [
                    tracing::enabled!(target: "cairnfs_backends::open", tracing::Level::DEBUG),
                    tracing::enabled!(target: "cairnfs_vfs::fuse::reply", tracing::Level::DEBUG),
                    tracing::enabled!(target: "cairnfs::daemon::run", tracing::Level::DEBUG),
                ]
            })
        };

        assert_eq!(enabled("info,cairnfs::backends=debug"), [true, false, false]);
        assert_eq!(enabled("info,cairnfs::fuse::reply=debug"), [false, true, false]);
        assert_eq!(enabled("info,cairnfs::daemon=debug"), [false, false, true]);
        assert_eq!(enabled("cairnfs=debug"), [true, true, true]);
    }

    #[test]
    fn logging_initializes_once_and_rejects_bad_level() {
        // The subscriber is global: any other level would print the logs of later tests.
        init_logging("off", LogFormat::Text).unwrap();
        init_logging("debug,cairnfs::backends=trace", LogFormat::Json).unwrap();
        let error = init_logging("cairnfs=loud", LogFormat::Text).unwrap_err();
        assert!(error.contains("use error, warn"), "{error}");
        let bad_target = LogTarget::File("/no/such/folder/log".into());
        let error = init_logging_to("info", LogFormat::Json, &bad_target).unwrap_err();
        assert!(error.contains("/no/such/folder/log"), "{error}");
    }
}
