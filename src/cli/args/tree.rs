//! Builds the command tree that the parser, the help, the man pages and the completions share.
//!
//! Conventions that hold for every command are applied here, to the whole tree, so a new command
//! gets them without declaring them: aliases, `~` in paths, and a positional volume.

use std::ffi::OsString;
use std::path::PathBuf;

use cairnfs_base::types::error::Error;
use clap::builder::{PathBufValueParser, TypedValueParser, ValueParser};
use clap::{Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches};

use super::path::expand_home;
use super::target::MOUNT_HELP;
use crate::cli::client::Target;
use crate::cli::verbs::Arguments;

/// Command names that are accepted in place of each other.
const SYNONYMS: [[&str; 2]; 3] = [["ls", "list"], ["rm", "remove"], ["umount", "unmount"]];

/// Commands that take no positional volume. Of `backup`, only `create` uses one, named by its path.
pub(crate) const WITHOUT_VOLUME: [&str; 5] = ["backup", "car", "completions", "man", "version"];

/// ID of the positional argument that stands for `--volume`.
const POSITIONAL_VOLUME: &str = "positional_volume";

/// The reason that a command line is not run.
pub(crate) enum ParseError {
    /// A usage error, or a request for help or the version.
    Clap(clap::Error),
    /// The volume is named twice, in ways that do not agree.
    Volume(Error),
}

/// Returns the complete command tree.
pub(crate) fn command() -> Command {
    let root = Arguments::command().mut_subcommands(|subcommand| match subcommand.get_name() {
        name if WITHOUT_VOLUME.contains(&name) => subcommand,
        "init" | "recover" => subcommand
            .arg(volume_argument("DIR", "Volume directory to create; the same as --volume")),
        _ => with_positional_volume(subcommand),
    });
    crate::cli::help::grouped(with_conventions(root))
}

/// Parses a command line whose first word is the program name.
pub(crate) fn parse(mut words: Vec<OsString>) -> Result<Arguments, ParseError> {
    let matches_of = |words: &[OsString]| command().try_get_matches_from(words);
    let mut matches = matches_of(&words).map_err(ParseError::Clap)?;
    if let Some(positional) = positional_volume(&matches).cloned() {
        if let Some(volume) = matches.get_one::<PathBuf>("volume") {
            // The target is built only to check that both name the same volume.
            Target::of_volume_or_path(Some(positional), Some(volume.clone()))
                .map_err(ParseError::Volume)?;
        } else {
            // Matches are immutable, so the line is parsed again with the option spelled out.
            let mut option = OsString::from("--volume=");
            option.push(positional);
            words.insert(1, option);
            matches = matches_of(&words).map_err(ParseError::Clap)?;
        }
    }

    Arguments::from_arg_matches_mut(&mut matches).map_err(ParseError::Clap)
}

/// Returns the value of the positional volume argument of the innermost subcommand.
fn positional_volume(matches: &ArgMatches) -> Option<&PathBuf> {
    match matches.subcommand() {
        Some((_, inner)) => positional_volume(inner),
        // An error means that the command has no such argument.
        None => matches.try_get_one(POSITIONAL_VOLUME).ok().flatten(),
    }
}

fn is_path(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == ValueParser::path_buf().type_id()
}

/// Returns whether a further positional argument would be redundant or ambiguous after `arg`.
fn ends_positionals(arg: &Arg) -> bool {
    is_path(arg)
        || arg.get_value_parser().type_id() == ValueParser::os_string().type_id()
        || !arg.is_required_set()
        || matches!(arg.get_action(), ArgAction::Append)
}

/// Lets each command take its volume as a last positional argument, unless it takes a path already.
fn with_positional_volume(command: Command) -> Command {
    if command.has_subcommands() {
        return command.mut_subcommands(with_positional_volume);
    }
    if command.get_positionals().any(ends_positionals) {
        return command;
    }
    command.arg(volume_argument("MOUNT", MOUNT_HELP))
}

fn volume_argument(name: &'static str, help: &'static str) -> Arg {
    Arg::new(POSITIONAL_VOLUME).value_parser(ValueParser::path_buf()).value_name(name).help(help)
}

/// Adds the aliases and the path parser to `command` and everything below it.
fn with_conventions(mut command: Command) -> Command {
    let name = command.get_name().to_owned();
    let synonyms = SYNONYMS.into_iter().filter(|pair| pair.contains(&name.as_str())).flatten();
    for synonym in synonyms {
        if synonym != name && command.get_all_aliases().all(|alias| alias != synonym) {
            command = command.visible_alias(synonym);
        }
    }

    let with_home_expansion = |arg: Arg| {
        if is_path(&arg) {
            arg.value_parser(PathBufValueParser::new().try_map(expand_home))
        } else {
            arg
        }
    };
    command.mut_args(with_home_expansion).mut_subcommands(with_conventions)
}
