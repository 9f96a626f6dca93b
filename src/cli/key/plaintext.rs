//! Checks the backends on a command line before anything is created, and proposes at a terminal to
//! encrypt those that are off this machine.

use std::path::Path;

use cairnfs_backends::{BackendSpec, Clearance, Destination, check_new_backend};
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_volume::config::Settings;

use crate::cli::output::{ask_for_text, is_interactive, print_stderr};

/// Returns the backends of a volume, or none if its settings cannot be read. The calling command
/// reports that error.
pub(crate) fn backends_of(dir: &Path) -> Vec<BackendSpec> {
    Settings::load(dir).map(|settings| settings.config.backends).unwrap_or_default()
}

/// Proposes to encrypt `destination`, and returns whether the user agrees. Needs a terminal.
///
/// # Errors
/// Fails at the end of the input, which chooses neither.
pub(crate) fn propose_encryption(destination: &Destination) -> Result<bool> {
    print_stderr(format_args!(
        "cairn: whoever has access to the storage of {} can read all files and names there, \
         unless they are encrypted. Encrypted data is lost if all its keys are lost.",
        destination.name
    ));

    loop {
        let Some(answer) = ask_for_text("Encrypt it? [Y/n]")? else {
            return Err(failed(format!("nothing was sent to {}", destination.name))
                .with_hint("answer the question, or add encrypt=0 to the URL to store plaintext"));
        };
        match answer.to_lowercase().as_str() {
            "" | "y" | "yes" => return Ok(true),
            "n" | "no" => return Ok(false),
            _ => {}
        }
    }
}

/// A backend on the command line that the volume does not have yet.
struct NewBackend {
    /// Its index among the given URLs.
    position: usize,
    spec: BackendSpec,
}

/// Returns the backends at `urls` that are not among `known`. The command itself reports an invalid
/// URL.
fn new_backends(urls: &[String], known: &[BackendSpec]) -> Vec<NewBackend> {
    let parse = |(position, url): (usize, &String)| {
        let spec = BackendSpec::parse(url, &[]).ok()?;
        let is_new = known.iter().all(|other| !other.is_same_backend(&spec));
        is_new.then_some(NewBackend { position, spec })
    };
    urls.iter().enumerate().filter_map(parse).collect()
}

/// Fails if one of the backends at `urls` may not join the volume in `dir`, which need not exist.
/// They are judged together, so their order does not matter. Returns those to ask about.
fn check_together(dir: &Path, urls: &[String]) -> Result<Vec<NewBackend>> {
    let mut backends = backends_of(dir);
    let added = new_backends(urls, &backends);
    backends.extend(added.iter().map(|new| new.spec.clone()));

    let mut undecided = Vec::new();
    for new in added {
        if check_new_backend(&new.spec, &backends)? == Clearance::Ask {
            undecided.push(new);
        }
    }
    Ok(undecided)
}

/// Asks about the backend `spec` at `url`, and returns the URL with `encrypt=1` or `encrypt=0`.
fn with_answer(url: &str, spec: &BackendSpec) -> Result<String> {
    // The URL of `spec` has lost any `id=`.
    let url = BackendSpec::absolute_url(url).map_err(usage)?;
    let given = BackendSpec { id: spec.id.clone(), url };
    let is_wanted = propose_encryption(&Destination::of_backend(spec))?;
    Ok(if is_wanted { given.encrypted().url } else { given.plaintext().url })
}

/// Like [`choose_encryption`], but asks nothing.
pub(crate) fn check_backends(dir: &Path, urls: &[String]) -> Result<()> {
    check_together(dir, urls).map(drop)
}

/// Checks the backends at `urls` for the volume in `dir`, and returns the URLs with the answers
/// that the user gives at a terminal.
pub(crate) fn choose_encryption(dir: &Path, urls: &[String]) -> Result<Vec<String>> {
    let undecided = check_together(dir, urls)?;
    let mut urls = urls.to_vec();
    if undecided.is_empty() || !is_interactive() {
        return Ok(urls);
    }

    for NewBackend { position, spec } in undecided {
        urls[position] = with_answer(&urls[position], &spec)?;
    }

    // Once an answer has encrypted one backend, the local ones need a choice too.
    let added = new_backends(&urls, &backends_of(dir));
    let specs: Vec<_> = added.iter().map(|new| new.spec.clone()).collect();
    for NewBackend { position, spec } in added {
        let can_encrypt = Destination::of_backend(&spec).how_to_encrypt.is_some();
        if can_encrypt && check_new_backend(&spec, &specs).is_err() {
            urls[position] = with_answer(&urls[position], &spec)?;
        }
    }

    check_backends(dir, &urls)?;
    Ok(urls)
}

/// Like [`choose_encryption`] for one URL, but leaves a refusal to the volume, which may recognise
/// one of its own backends at a new address.
pub(crate) fn choose_encryption_of(dir: &Path, url: String) -> Result<String> {
    let undecided = check_together(dir, std::slice::from_ref(&url)).unwrap_or_default();
    match undecided.first() {
        Some(new) if is_interactive() => with_answer(&url, &new.spec),
        _ => Ok(url),
    }
}
