//! `cairn config confirm`: enables the schedules, hooks and tokens that a recovery has disabled.

use crate::cli::client::Target;
use crate::cli::output::{Output, ask, is_interactive, print_stderr};
use crate::protocol::operations::settings::ConfirmSettings;
use crate::types::error::{Result, failed};
use crate::types::printable;
use crate::volume::settings::protections::Protections;

const NOTHING: &str = "Nothing is disabled.";

fn labelled(label: &str, items: &[String]) -> Vec<String> {
    items.iter().map(|item| format!("{label}: {item}")).collect()
}

fn to_set_up(omitted: &[String]) -> Vec<String> {
    omitted.iter().map(|item| format!("Set up again: {}", printable(item))).collect()
}

pub(super) fn show(target: &Target, output: &Output) -> Result<()> {
    let disabled = Protections::disabled(target.volume())?;
    let mut lines = [disabled.details(), to_set_up(&disabled.omitted)].concat();
    lines.extend(disabled.is_empty().then(|| NOTHING.to_owned()));
    output.lines(&disabled, &lines);
    Ok(())
}

pub(super) fn confirm(target: &Target, discard: bool, output: &Output) -> Result<()> {
    if !discard && is_interactive() {
        let details = Protections::disabled(target.volume())?.details();
        if !details.is_empty() {
            details.iter().for_each(print_stderr);
            if !ask("Enable all of these?").map_err(failed)? {
                return Err(failed("nothing was enabled"));
            }
        }
    }
    let done = target.call(&ConfirmSettings { discard }, output)?;
    let mut lines = [
        labelled("Enabled", &done.enabled),
        labelled("Discarded", &done.discarded),
        to_set_up(&done.not_restored),
    ]
    .concat();
    if lines.is_empty() {
        lines.push(NOTHING.to_owned());
    }
    output.lines(&done, &lines);
    Ok(())
}
