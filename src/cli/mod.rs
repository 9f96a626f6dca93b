//! The command line: parsing, and what each verb prints.
//!
//! Verbs about a mounted path or a running volume go through its control
//! socket; on a volume that nobody holds they open it themselves. Exit codes: 0
//! done, 1 failed, 2 wrong use, 3 not found, 4 degraded (fewer copies than asked
//! for), 5 busy, 6 damage.

mod args;
mod backend;
mod car;
mod cid;
mod client;
mod exit;
mod http;
mod mount;
mod output;
mod pins;
mod policy;
mod publish;
mod queue;
mod quota;
mod serve;
mod snapshot;
mod sql;
mod status;
mod verbs;
mod volume;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};

use self::client::Target;
use self::exit::finish;
use self::output::Output;
use self::status::events::HooksVerb;
use self::verbs::{Arguments, Verb, run};
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::released::command::Command;
use crate::telemetry::init_logging;

/// Runs `cairn` or `mount.cairn`.
#[must_use]
pub fn main() -> ExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    let called = words.first().map(std::path::Path::new).and_then(|path| path.file_name());
    let words = match called.and_then(|name| name.to_str()) {
        Some("mount.cairn" | "mount.fuse.cairn") => match mount::helper::translate(&words[1..]) {
            Ok(Some(words)) => words,
            Ok(None) => return ExitCode::SUCCESS,
            Err(failure) => return finish(&failure),
        },
        _ => words,
    };
    let arguments = match Arguments::try_parse_from(words) {
        Ok(arguments) => arguments,
        Err(error) => {
            let code = u8::try_from(error.exit_code()).unwrap_or(2);
            // Who has closed that end wants to hear nothing.
            error.print().unwrap_or_default();
            return ExitCode::from(code);
        }
    };
    match run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => finish(&failure),
    }
}
