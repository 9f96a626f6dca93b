//! Walks the command tree and checks the conventions that every command follows.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command};

use super::GROUPS;
use crate::cli::args::tree::{WITHOUT_VOLUME, command, parse};

/// Returns every command without subcommands, with the words that select it.
fn leaves() -> Vec<(Vec<String>, Command)> {
    let mut root = command();
    root.build();

    let mut leaves = Vec::new();
    let mut stack = vec![(Vec::new(), root)];
    while let Some((words, command)) = stack.pop() {
        for inner in command.get_subcommands().filter(|inner| inner.get_name() != "help") {
            let mut inner_words = words.clone();
            inner_words.push(inner.get_name().to_owned());
            stack.push((inner_words, inner.clone()));
        }
        if !command.has_subcommands() {
            leaves.push((words, command));
        }
    }

    leaves
}

fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, inner)| innermost(inner))
}

#[test]
fn tree_is_consistent() {
    command().debug_assert();
}

#[test]
fn every_command_is_in_exactly_one_group() {
    let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    let root = command();
    let mut declared: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();

    grouped.sort_unstable();
    declared.sort_unstable();
    assert_eq!(grouped, declared);
}

#[test]
fn every_command_takes_the_volume_in_the_same_ways() {
    // Required arguments are left out below, so their errors are ignored.
    let mut lenient = command().no_binary_name(true).ignore_errors(true);
    for (words, leaf) in leaves() {
        if WITHOUT_VOLUME.contains(&words[0].as_str()) {
            continue;
        }

        let option = leaf.get_arguments().find(|arg| arg.get_id() == "volume").unwrap();
        assert!(option.is_global_set(), "{words:?} declares its own --volume");

        let option = ["--volume".to_owned(), "v".to_owned()];
        for line in [[&option[..], &words[..]].concat(), [&words[..], &option[..]].concat()] {
            let matches = lenient.try_get_matches_from_mut(&line).unwrap();
            let volume = innermost(&matches).get_one::<PathBuf>("volume");
            assert_eq!(volume, Some(&PathBuf::from("v")), "{line:?}");
        }

        let names_volume = |arg: &Arg| {
            let text = format!("{arg} {}", arg.get_help().unwrap()).to_lowercase();
            ["mount", "path", "volume"].iter().any(|word| text.contains(word))
        };

        // After an optional argument or a list of another kind, a mount would be ambiguous.
        let is_ambiguous = leaf.get_positionals().last().is_some_and(|arg| {
            !arg.is_required_set() || matches!(arg.get_action(), clap::ArgAction::Append)
        });
        assert!(leaf.get_positionals().any(names_volume) || is_ambiguous, "{words:?}");
    }
}

#[test]
fn positional_volume_reaches_the_command() {
    for line in ["stats v", "config show v", "backend show b v", "policy list v", "init v"] {
        let words = format!("cairn {line}").split(' ').map(OsString::from).collect();
        let Ok(arguments) = parse(words) else { panic!("`{line}` is refused") };
        let parsed = format!("{:?}", arguments.verb);
        assert!(parsed.contains("Some(\"v\")"), "{line}: {parsed}");
    }
}

#[test]
fn synonyms_work_everywhere() {
    let pairs = [("ls", "list"), ("rm", "remove"), ("umount", "unmount")];
    for (words, leaf) in leaves() {
        for (name, synonym) in pairs.into_iter().flat_map(|(a, b)| [(a, b), (b, a)]) {
            let has_synonym = leaf.get_all_aliases().any(|alias| alias == synonym);
            assert!(leaf.get_name() != name || has_synonym, "{words:?}");
        }
    }
}

#[test]
fn help_has_no_source_paths_or_rustdoc_markup() {
    for (words, mut leaf) in leaves() {
        let help = leaf.render_long_help().to_string();
        for artefact in ["src/docs", "decision 0", "$`", "[`", ":///path>"] {
            assert!(!help.contains(artefact), "{words:?} has {artefact}");
        }
        assert!(help.contains("Global options:"), "{words:?}");
    }
}
