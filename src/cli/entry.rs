//! The entry point of `cairn` and `mount.cairn`.

use std::ffi::OsString;
use std::process::ExitCode;

use super::args::tree::{ParseError, command, parse};
use super::exit::report_failure;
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
    let program_name =
        original_argv.first().map(std::path::Path::new).and_then(|path| path.file_name());
    let argv = match program_name.and_then(|name| name.to_str()) {
        // mount(8) runs the program under these names, with arguments in its own format.
        Some("mount.cairn" | "mount.fuse.cairn") => {
            match super::mount::helper::translate(&original_argv[1..]) {
                Ok(Some(argv)) => argv,
                Ok(None) => return ExitCode::SUCCESS,
                Err(failure) => return report_failure(&failure),
            }
        }
        _ => original_argv,
    };

    super::owner::set_command_line(&argv);
    let arguments = match parse(argv) {
        Ok(arguments) => arguments,
        Err(ParseError::Volume(failure)) => return report_failure(&failure),
        Err(ParseError::Clap(error)) => {
            let code = u8::try_from(error.exit_code()).unwrap_or(USAGE_EXIT_CODE);
            // Ignore write errors: the reader has closed the stream.
            error.print().unwrap_or_default();
            return ExitCode::from(code);
        }
    };

    if let Err(error) = crate::types::sha256::check_environment() {
        return report_failure(&crate::types::error::usage(error));
    }

    let result = run(arguments, command);
    super::output::print_repeats();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => report_failure(&failure),
    }
}
