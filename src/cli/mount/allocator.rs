//! glibc allocator tuning that keeps the daemon within its memory budget.
//!
//! The allocator reads these settings from the environment at startup, so they must be set before
//! the daemon is executed. `src/docs/design/interfaces.md` ("The allocator") explains the choice.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::cli::output::print_stderr;

/// Limits the number of arenas, because each retains its peak allocation. Fixes the mmap threshold
/// so that it cannot grow and large buffers are unmapped when freed.
const SETTINGS: [(&str, &str); 3] = [
    ("MALLOC_ARENA_MAX", "2"),
    ("MALLOC_MMAP_THRESHOLD_", "262144"),
    ("MALLOC_TRIM_THRESHOLD_", "1048576"),
];

/// Returns the settings that the environment does not already define.
pub(crate) fn settings() -> impl Iterator<Item = (&'static str, &'static str)> {
    SETTINGS.into_iter().filter(|(name, _)| std::env::var_os(name).is_none())
}

/// Re-executes this program once if any setting is missing from the environment. If `exec` fails,
/// prints a warning and continues without the settings.
pub(crate) fn reexec_with_settings() {
    let mut arguments = std::env::args_os();
    let Some(name) = arguments.next() else { return };
    let Ok(program) = std::env::current_exe() else { return };
    if settings().next().is_some() {
        let error = Command::new(program).arg0(name).args(arguments).envs(settings()).exec();
        print_stderr(format_args!("cairn: cannot tune malloc; memory use may be higher: {error}"));
    }
}
