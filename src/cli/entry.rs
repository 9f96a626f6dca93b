//! The entry point of `cairn` and `mount.cairn`.

use std::ffi::OsString;
use std::process::ExitCode;

use cairnfs_base::types::error::Error;

use super::args::secrets::{hide_users, refuse_secrets};
use super::args::tree::{ParseError, command, parse};
use super::exit::report_failure;
use super::output::print_stderr;
use super::verbs::run;

/// The exit code for an invalid command line.
const USAGE_EXIT_CODE: u8 = 2;

/// Runs `cairn` or `mount.cairn`.
#[must_use]
pub fn main() -> ExitCode {
    if let Err(failure) = super::owner::drop_privileges() {
        return report_failure(&failure);
    }

    let original_argv: Vec<OsString> = std::env::args_os().collect();
    if let Err(failure) = refuse_secrets(&original_argv) {
        return report_failure(&failure);
    }
    let report = |failure: &Error| {
        let text = hide_users(&original_argv, &failure.to_string());
        report_failure(&Error::new(failure.code, text))
    };

    let program_name =
        original_argv.first().map(std::path::Path::new).and_then(|path| path.file_name());
    let argv = match program_name.and_then(|name| name.to_str()) {
        // mount(8) runs the program under these names, with arguments in its own format.
        Some("mount.cairn" | "mount.fuse.cairn") => {
            match super::mount::helper::translate(&original_argv[1..]) {
                Ok(Some(argv)) => argv,
                Ok(None) => return ExitCode::SUCCESS,
                Err(failure) => return report(&failure),
            }
        }
        _ => original_argv.clone(),
    };

    super::owner::set_command_line(&argv);
    let arguments = match parse(argv) {
        Ok(arguments) => arguments,
        Err(ParseError::Volume(failure)) => return report(&failure),
        Err(ParseError::Clap(error)) => {
            let code = u8::try_from(error.exit_code()).unwrap_or(USAGE_EXIT_CODE);
            let text = error.to_string();
            let redacted = hide_users(&original_argv, &text);
            if redacted == text {
                // Ignore write errors: the reader has closed the stream.
                error.print().unwrap_or_default();
            } else {
                print_stderr(redacted.trim_end());
            }
            return ExitCode::from(code);
        }
    };

    if let Err(error) = cairnfs_base::types::sha256::check_environment() {
        return report_failure(&cairnfs_base::types::error::usage(error));
    }

    let result = run(arguments, command);
    super::output::print_repeats();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => report(&failure),
    }
}
