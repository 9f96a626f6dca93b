//! Moves the keyring between a volume folder and its encrypted backends.
//!
//! Each encrypted backend stores the keyring in key files, which a *credential* (a passphrase or a
//! key) opens. Setting up a backend writes the key files, and a machine that lacks the keyring
//! imports it from them.

use std::time::Duration;

use cairnfs_backends::encryption::credential::Credential;
use cairnfs_backends::encryption::key_file::KeyFiles;
use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::encryption::keyring::Slot;
use cairnfs_backends::encryption::merge::Evidence;
use cairnfs_backends::encryption::open::Plain;
use cairnfs_backends::encryption::passphrase::Passphrase;
use cairnfs_backends::encryption::state::StateFile;
use cairnfs_backends::open::open_plain;
use cairnfs_backends::{BackendError, BackendSpec, ErrorKind};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::runtime::progress::unless_stalled_blocking;
use cairnfs_base::types::error::{Error, ErrorCode, Result, usage};

/// Timeout for opening a backend and reading or writing its key files.
const DEADLINE: Duration = Duration::from_secs(30);

/// A function that asks for a passphrase or a key. It returns `None` if the user has none to give.
pub type CredentialPrompt<'a> = &'a dyn Fn() -> Result<Option<Credential>>;

/// Takes the credential from the environment.
pub(crate) fn from_environment() -> Result<Option<Credential>> {
    Passphrase::in_environment()
        .and_then(|found| found.map(Credential::typed).transpose())
        .map_err(usage)
}

/// Converts an error about keys. A wrong passphrase is a usage error.
pub fn key_failure(error: BackendError) -> Error {
    let code = match error.kind {
        ErrorKind::Invalid | ErrorKind::Denied => ErrorCode::Usage,
        ErrorKind::NotFound => ErrorCode::NotFound,
        _ => ErrorCode::Failed,
    };
    Error::new(code, error.message)
}

/// The treatment of a backend that does not exist yet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfMissing {
    Create,
    Fail,
}

/// Runs `work` on a new connection to a backend, which bypasses the encryption.
fn with_storage<T: Send + 'static>(
    spec: BackendSpec,
    if_missing: IfMissing,
    work: impl AsyncFnOnce(&Plain) -> Result<T, BackendError> + Send + 'static,
) -> Result<T, BackendError> {
    let deadline = spec.open_deadline(DEADLINE, !spec.is_read_only());
    let io_failure = |error: std::io::Error| BackendError::new(ErrorKind::Other, error.to_string());
    let timed_out =
        move || BackendError::new(ErrorKind::Timeout, format!("no response within {deadline:?}"));
    let run = move || {
        let bridge = Bridge::start(1).map_err(io_failure)?;
        let plain = open_plain(&spec, if_missing == IfMissing::Create)?;
        bridge.wait_unless_stalled(deadline, work(&plain)).map_err(|_| timed_out())?
    };

    // `run` has a thread of its own, which is abandoned if it hangs.
    let outcome = unless_stalled_blocking(deadline, run).map_err(io_failure)?;
    outcome.unwrap_or_else(|| Err(timed_out()))
}

/// Reads the key files at a URL, which need not say `encrypt=1`. Writes nothing.
pub fn key_files(spec: &BackendSpec) -> Result<KeyFiles, BackendError> {
    with_storage(spec.read_only(), IfMissing::Fail, async |plain| plain.key_files().await)
}

/// Initializes a new encrypted backend.
pub(crate) fn set_up(spec: &BackendSpec, keys: &KeyStore) -> Result<(), BackendError> {
    if !keys.exists() {
        let text = "the volume has no keys; create them with `cairn key add`";
        return Err(BackendError::new(ErrorKind::Invalid, text));
    }
    let state = StateFile::new(keys.clone(), &spec.url);
    let convert = false;
    with_storage(spec.clone(), IfMissing::Create, async move |plain| {
        plain.set_up(state, convert).await
    })
}

/// Starts to encrypt an existing backend, unless it is encrypted.
pub fn start_conversion(spec: &BackendSpec, keys: &KeyStore) -> Result<(), BackendError> {
    let state = StateFile::new(keys.clone(), &spec.url);
    let convert = true;
    with_storage(spec.clone(), IfMissing::Fail, async move |plain| {
        plain.set_up(state, convert).await
    })
}

/// Imports the keyring in `files`, unless `keys` can read that backend already. `fingerprint`
/// identifies a keyring that the user trusts.
///
/// Returns the slots that were dropped when the keyring was merged with the local one, or `None` if
/// the user has no credential.
pub fn unlock(
    files: &KeyFiles,
    keys: &KeyStore,
    prompt: CredentialPrompt<'_>,
    fingerprint: Option<&str>,
) -> Result<Option<Vec<Slot>>> {
    if keys.load().map_err(key_failure)?.is_some_and(|keyring| files.are_known_to(&keyring)) {
        return Ok(Some(Vec::new()));
    }
    let Some(credential) = prompt()? else { return Ok(None) };
    let (keyring, opened) = files.unlock(&credential).map_err(key_failure)?;
    let evidence = Evidence { opened: Some(&opened), fingerprint, is_from_leader: false };
    keys.import(&keyring, evidence).map(Some).map_err(key_failure)
}

/// The error for a command that needs a credential and has none.
pub fn credential_needed() -> Error {
    usage("the backend is encrypted, and needs its passphrase or a key").with_hint(
        "set CAIRN_PASSPHRASE, or use --passphrase-file, --passphrase-command or --identity",
    )
}
