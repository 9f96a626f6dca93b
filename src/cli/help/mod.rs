//! The top-level help: commands in groups, a first example and the exit codes.
//!
//! clap lists all subcommands under one heading, so the grouped lists are written into its help
//! template.

pub(super) mod generate;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;

use clap::Command;

/// The groups of the help and the manual, with their commands in order.
const GROUPS: [(&str, &[&str]); 5] = [
    (
        "Everyday",
        &[
            "adopt", "leave", "init", "mount", "umount", "status", "doctor", "info", "sync", "cid",
            "open", "events",
        ],
    ),
    (
        "Backends",
        &[
            "backend",
            "key",
            "policy",
            "ignore",
            "pin",
            "queue",
            "heal",
            "trim",
            "migrate",
            "simulate-loss",
        ],
    ),
    (
        "Backup and recovery",
        &[
            "versions",
            "find",
            "diff",
            "restore",
            "backup",
            "schedule",
            "snapshot",
            "trash",
            "export",
            "import",
            "car",
            "checkpoint",
            "recover",
            "conflict",
        ],
    ),
    (
        "Maintenance",
        &[
            "config",
            "cache",
            "quota",
            "fsck",
            "gc",
            "query",
            "inventory",
            "history",
            "stats",
            "hooks",
            "completions",
            "man",
            "version",
        ],
    ),
    ("Servers", &["cluster", "serve", "gateway", "token", "publish"]),
];

/// The meaning of each exit code, starting at 0.
const EXIT_CODES: [&str; 7] = [
    "success",
    "failure",
    "usage error",
    "not found: no such path, backend, volume or checkpoint",
    "degraded: fewer copies than required",
    "busy: in use, or currently unsafe",
    "unrepaired damage",
];

const EXAMPLES: &str = "\
Examples:
  cairn adopt ~/Pictures --backend /mnt/usb/pictures     (protects an existing folder)
  cairn status --all
  cairn restore ~/Pictures/holiday                       (after deleting it)
  cairn recover --from /mnt/usb                          (on a new machine)

Run `cairn help COMMAND` for a command's options. The manual is in /usr/share/doc/cairn.";

/// Returns the commands of `root` that are in a group, in the group's order.
fn members<'c>(root: &'c Command, names: &'c [&str]) -> impl Iterator<Item = &'c Command> {
    names.iter().filter_map(|name| root.find_subcommand(name))
}

/// Replaces clap's single list of commands with one list per group.
pub(super) fn grouped(root: Command) -> Command {
    // A style prints as its escape sequence, and with `:#` as the sequence that resets it.
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = vec!["{about-with-newline}\n{usage-heading} {usage}".to_owned()];
    for (title, names) in GROUPS {
        template.push(format!("\n{header}{title}:{header:#}"));
        template.extend(members(&root, names).map(|command| {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            format!("  {literal}{:width$}{literal:#}  {about}", command.get_name())
        }));
    }

    template.push(format!("\n{header}Global options:{header:#}\n{{options}}{{after-help}}"));
    let codes = EXIT_CODES.iter().enumerate().map(|(code, text)| format!("  {code}  {text}"));
    let codes = codes.collect::<Vec<_>>().join("\n");
    root.help_template(template.join("\n"))
        .after_help(format!("Exit codes:\n{codes}\n\n{EXAMPLES}"))
}
