//! `cairn backup create`, which asks the volume to write a backup, and to remember its target.

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::create::Options;
use cairnfs_archive::backup::create::plaintext::PlannedTarget;
use cairnfs_backends::{BackendSpec, EncryptionChoice, Removable, UrlOptions};
use cairnfs_base::types::ByteSize;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_volume::config::{BackupTarget, BackupTargets};
use cairnfs_volume::protocol::operations::backup::CreateBackup;
use cairnfs_volume::protocol::outcome::backups::creation_outcome;

use super::args::{Create, PASSPHRASE_VARIABLE};
use super::command::warn_of_shared_disk;
use super::plaintext::{prompt_for_credentials, wants_encryption, warn_of_unused_passphrase};
use super::select::{credentials_for, remember, target_to_write};
use crate::cli::client::{Target, TargetPath};
use crate::cli::output::Output;

/// Returns the address of a target as a URL if it has settings. A plain directory has none.
pub(in crate::cli) fn url_with_settings(text: &str) -> Result<Option<String>> {
    if let Location::Backend(url) = Location::parse(text)? {
        return Ok(Some(url));
    }
    let url = BackendSpec::absolute_url(text).map_err(usage)?;
    let has_settings = Removable::of(&url).is_some() || UrlOptions::of(&url).encrypt == Some(false);
    Ok(has_settings.then_some(url))
}

fn options_of(arguments: &Create, output: &Output) -> Result<Options> {
    let option_patterns = arguments.exclusions.patterns(Some(&arguments.path));
    let file_patterns = arguments.exclusions.patterns_of_file(Some(&arguments.path), output)?;
    Ok(Options {
        exclude: [file_patterns, option_patterns].concat(),
        exclude_caches: arguments.exclusions.exclude_caches,
        full: arguments.full,
        compression: arguments.compress.into(),
        split: arguments.split.map(|ByteSize(bytes)| bytes),
        ..Options::default()
    })
}

/// Tells the user what later commands need for a target that is new to the volume.
fn note_new_target(entry: &BackupTarget, output: &Output) {
    let needs = if !entry.encrypted || entry.passphrase_file.is_some() || entry.identity.is_some() {
        String::new()
    } else if entry.encrypt_to.is_empty() {
        format!(
            ", but not its passphrase, which stays in {PASSPHRASE_VARIABLE} or --passphrase-file"
        )
    } else {
        "; reading it needs --identity".to_owned()
    };
    output.note(&format!("the volume remembers this target as {}{needs}", entry.name));
}

/// Runs `cairn backup create`. Fails after the report if some files could not be read.
pub(super) fn create(arguments: Create, output: &Output) -> Result<()> {
    let TargetPath { target: volume, path } =
        Target::of_path_in(&arguments.path, arguments.volume.clone())?;
    let targets = match BackupTargets::load(volume.volume()) {
        // A mounted volume keeps making backups while its settings are invalid.
        Err(_) if arguments.to.is_some() => BackupTargets(Vec::new()),
        targets => targets?,
    };
    let named = match &arguments.to {
        Some(text) => target_to_write(volume.volume(), &targets, text)?,
        None => Some(targets.only("--to")?),
    };
    let address = named.map(|target| &target.url).or(arguments.to.as_ref());
    let address = address.map_or("", String::as_str);

    let location = Location::parse(address)?;
    let known = targets.at(&location);
    if let Some(name) = &arguments.name {
        targets.check_name(name, &location)?;
    }

    let url = url_with_settings(address)?;
    let wants_plaintext =
        url.as_ref().is_some_and(|url| UrlOptions::of(url).encrypt == Some(false));
    let lends_keys = named.is_some() || !wants_plaintext;
    let mut credentials = credentials_for(&arguments.keys, known.filter(|_| lends_keys))?;
    let planned = PlannedTarget::parse(address, !credentials.is_empty())?;
    if wants_encryption(&planned, &volume)? {
        credentials = prompt_for_credentials()?;
    } else {
        let remedy = "set CAIRN_BACKUP_PASSPHRASE, or pass --passphrase-file or --encrypt-to";
        warn_of_unused_passphrase(&planned, remedy, output);
    }

    let request = CreateBackup {
        path,
        target: planned.location,
        backend: arguments.backend.clone(),
        options: options_of(&arguments, output)?,
        credentials,
        accepts_plaintext: planned.destination.encryption == EncryptionChoice::Plaintext,
        must_exist: named.is_some(),
    };
    let created = volume.call(&request, output)?;
    let result = output.outcome(&created, creation_outcome(&created, Some(&location)));
    warn_of_shared_disk(&location, &volume, output);

    let describe = |entry: &mut BackupTarget| {
        entry.url = url.unwrap_or_else(|| entry.url.clone());
        entry.name = arguments.name.unwrap_or_else(|| entry.name.clone());
        arguments.keys.files_to_remember().add_to(entry);
        if known.is_none() {
            note_new_target(entry, output);
        }
    };
    remember(volume.volume(), &location, describe, output);
    result
}
