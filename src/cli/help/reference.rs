//! Generates the manual's command reference from the command tree, and checks that it is current.

use clap::{Arg, Command};

use super::{EXAMPLES, EXIT_CODES, GROUPS, members};
use crate::cli::args::target::MOUNT_HELP;
use crate::cli::args::tree::command;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/docs/reference/cli.md");

/// The Markdown heading level of a top-level command, which is one below that of its group.
const COMMAND_HEADING_LEVEL: usize = 3;

const INTRODUCTION: &str = "\
# Command reference

<!-- Generated from the help. Update it with `CAIRN_UPDATE_DOCS=1 cargo test --lib cli::help`. -->

`cairn help COMMAND` and `man cairn-COMMAND` show the same text. `ls` and `list`, `rm` and `remove`,
and `umount` and `unmount` are interchangeable.

INDEX

## Naming the volume

A command uses the first of these that applies:

1. Its `MOUNT` argument, or `--volume` before or after the command. Either takes a volume directory,
   a mountpoint or a path in a mount. If both are given, they must name the same volume.
2. `$CAIRN_VOLUME`.
3. The mount that holds the working directory. `init`, `mount` and `recover` skip this step.
4. `$XDG_DATA_HOME/cairn/default`, normally `~/.local/share/cairn/default`. If that does not exist,
   `mount` uses the volume that was last mounted on its mountpoint.

A command that takes a path finds the volume from the path. With `--volume`, the path starts at the
volume's root, so the volume need not be mounted. A leading `~` is expanded even if it is quoted.

## Output

Results go to standard output; hints, warnings and progress go to standard error. Scripts should use
`--json`, whose keys are stable. Without a terminal, long work prints a progress line after 10
seconds and then at doubling intervals, up to 10 minutes. Repeated log lines are shown once with a
count, unless `--log-level` or `--log-format` is set.
";

/// Escapes Markdown syntax outside code spans, and joins the lines.
fn escaped(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    // Splitting at backticks puts prose at the even positions and code at the odd ones.
    let pieces = text.split('`').enumerate().map(|(index, piece)| match index % 2 {
        0 => piece.replace('<', "\\<").replace('*', "\\*").replace('~', "\\~"),
        _ => piece.to_owned(),
    });
    pieces.collect::<Vec<_>>().join("`")
}

fn argument_row(arg: &Arg) -> String {
    let short = arg.get_short().filter(|_| arg.get_long().is_some());
    let short = short.map_or_else(String::new, |short| format!("-{short}, "));
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string);
    let mut parts = vec![escaped(help.unwrap_or_default().trim_end_matches('.'))];
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values: Vec<&str> = values.iter().map(clap::builder::PossibleValue::get_name).collect();
        parts.extend((!values.is_empty()).then(|| format!("(one of: {})", values.join(", "))));
        let defaults = arg.get_default_values().iter().filter(|value| !value.is_empty());
        parts.extend(defaults.map(|value| format!("[default: {}]", value.to_string_lossy())));
    }

    parts.extend(arg.get_env().map(|name| format!("[env: {}]", name.display())));
    let cells = [format!("`{short}{arg}`"), parts.join(" ")].map(|cell| cell.replace('|', "\\|"));
    format!("| {} |", cells.join(" | "))
}

fn argument_table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> Option<String> {
    let is_listed = |arg: &&Arg| {
        !arg.is_hide_set()
            && !matches!(arg.get_id().as_str(), "help" | "version")
            && arg.get_help().is_none_or(|help| help.to_string() != MOUNT_HELP)
    };
    let rows: Vec<String> = arguments.filter(is_listed).map(argument_row).collect();
    (!rows.is_empty()).then(|| format!("| Argument | Meaning |\n|---|---|\n{}", rows.join("\n")))
}

/// Converts the text after a command's options: examples become code, the rest prose.
fn notes(text: &str) -> Vec<String> {
    let convert = |paragraph: &str| match paragraph.split_once('\n') {
        Some(("Example:" | "Examples:", lines)) => {
            let lines: Vec<&str> = lines.lines().map(str::trim).collect();
            format!("```text\n{}\n```", lines.join("\n"))
        }
        _ => escaped(paragraph),
    };
    text.split("\n\n").map(convert).collect()
}

/// Appends the paragraphs for `command` and its subcommands.
fn describe(command: &Command, level: usize, page: &mut Vec<String>) {
    let name = command.get_bin_name().unwrap();
    page.push(format!("{} {name}", "#".repeat(level)));
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let about = format!("{}.", escaped(&about).trim_end_matches('.'));
    if command.has_subcommands() {
        page.push(about);
    } else {
        let usage = command.clone().render_usage().to_string();
        page.push(format!("`{}`: {about}", usage.trim_start_matches("Usage: ")));
    }

    page.extend(argument_table(command.get_arguments().filter(|arg| !arg.is_global_set())));
    if let Some(text) = command.get_after_help() {
        page.extend(notes(&text.to_string()));
    }

    for inner in command.get_subcommands().filter(|inner| inner.get_name() != "help") {
        describe(inner, level + 1, page);
    }
}

fn page() -> String {
    let mut root = command();
    root.build();
    let index = GROUPS.map(|(title, names)| {
        let links: Vec<_> = names.iter().map(|name| format!("[{name}](#cairn-{name})")).collect();
        format!("| {title} | {} |", links.join(" · "))
    });
    let index = format!("| Group | Commands |\n|---|---|\n{}", index.join("\n"));
    let mut page =
        vec![INTRODUCTION.trim_end().replace("INDEX", &index), "## Global options".into()];
    page.extend(argument_table(root.get_arguments()));
    page.extend(notes(EXAMPLES).into_iter().take(1));
    page.push("## Exit codes".into());

    let codes = EXIT_CODES.iter().enumerate().map(|(code, text)| format!("| {code} | {text} |"));
    page.push(format!("| Code | Meaning |\n|---|---|\n{}", codes.collect::<Vec<_>>().join("\n")));
    for (title, names) in GROUPS {
        page.push(format!("## {title}"));
        for command in members(&root, names) {
            describe(command, COMMAND_HEADING_LEVEL, &mut page);
        }
    }
    page.join("\n\n") + "\n"
}

#[test]
fn reference_page_is_current() {
    let page = page();
    if std::env::var_os("CAIRN_UPDATE_DOCS").is_some() {
        std::fs::write(PAGE, &page).unwrap();
    }
    let is_current = std::fs::read_to_string(PAGE).is_ok_and(|stored| stored == page);
    assert!(is_current, "{PAGE} is stale; run this test with CAIRN_UPDATE_DOCS=1");
}
