//! Creates the first keys of a volume.

use std::path::Path;

use super::passphrase::PassphraseOptions;
use crate::backends::encryption::key_store::KeyStore;
use crate::backends::encryption::keyring::Keyring;
use crate::backends::{BackendError, BackendSpec, is_public};
use crate::cli::output::{print_stderr, shell_word};
use crate::config::Config;
use crate::protocol::failure::{Failure, usage};
use crate::types::Secret;
use crate::volume::backend::keys::{key_failure, key_files};
use crate::volume::create::prepare_folder;
use crate::volume::identity::Identity;

/// Prints a recovery key to standard error, also in JSON mode.
pub(super) fn print_recovery_key(key: &Secret) {
    print_stderr(format_args!(
        "cairn: this is the recovery key of the encrypted backends. It is shown only once:\n\n  \
         {}\n\nKeep it away from this machine. If you lose this machine, and also this key and \
         every passphrase,\nnobody can ever read the encrypted backends again.",
        key.expose()
    ));
}

/// Fails if the volume has lost its keyring, which a new one would not replace.
pub(super) fn refuse_second_keyring(dir: &Path) -> Result<(), Failure> {
    let (config, _) = Config::load(dir).map_err(usage)?;
    let may_have_keys = |spec: &&BackendSpec| !key_files(spec).is_ok_and(|files| files.is_empty());
    match config.backends.iter().filter(|spec| spec.is_encrypted()).find(may_have_keys) {
        Some(spec) => Err(usage(format!(
            "backend \"{}\" is encrypted, but this volume lacks its keys; run `cairn key unlock`",
            spec.id
        ))),
        None => Ok(()),
    }
}

/// Creates the keyring with a recovery key and the slot that `add` makes. Returns that key, or
/// `None` if the keyring existed.
pub(super) fn add_to_keyring(
    keys: &KeyStore,
    post_quantum: bool,
    add: impl FnOnce(&mut Keyring) -> Result<(), BackendError>,
) -> Result<Option<Secret>, Failure> {
    let change = |keyring: &mut Keyring| {
        let recovery =
            keyring.slots.is_empty().then(|| keyring.add_recovery_key("")).transpose()?;
        add(keyring).map(|()| recovery)
    };
    keys.update(|| Keyring::generate(post_quantum), change).map_err(key_failure)
}

/// Creates the keyring if one of `urls` is the volume's first encrypted backend. `dir` need not be
/// a volume yet.
pub(crate) fn ensure_keys<'u>(
    dir: &Path,
    urls: impl IntoIterator<Item = &'u String>,
) -> Result<(), Failure> {
    // The command itself reports an invalid URL.
    let specs = urls.into_iter().filter_map(|url| BackendSpec::parse(url, &[]).ok());
    let (specs, keys): (Vec<_>, _) =
        (specs.filter(BackendSpec::is_encrypted).collect(), KeyStore::of_volume(dir));
    if specs.is_empty() || keys.exists() {
        return Ok(());
    }
    let is_volume = Identity::exists(dir);
    if is_volume {
        refuse_second_keyring(dir)?;
    }
    // A new location cannot be opened yet.
    if let Some(spec) =
        specs.iter().find(|spec| key_files(spec).is_ok_and(|files| !files.is_empty()))
    {
        let url = shell_word(&spec.url);
        return Err(usage(format!(
            "{url} already holds an encrypted volume\nhint: to get it back, run `cairn recover \
             --from {url}`; if it is this volume's, run `cairn key unlock --from {url}`"
        )));
    }
    let passphrase = PassphraseOptions::default().new_passphrase()?;
    if !is_volume {
        prepare_folder(dir)?;
    }
    let post_quantum = specs.iter().all(|spec| is_public(&spec.url));
    let recovery =
        add_to_keyring(&keys, post_quantum, |keyring| keyring.add_passphrase(&passphrase, ""))?;
    recovery.iter().for_each(print_recovery_key);
    Ok(())
}
