//! The check that decides whether plaintext may go to a backend or a backup target.
//!
//! | destination | needs |
//! |---|---|
//! | one that publishes what it stores | encryption, or `public=1` |
//! | a new one of a volume that has an encrypted backend | encryption, or `encrypt=0` |
//! | another new one off this machine | an answer, if there is a terminal to ask at |
//!
//! A publication cannot be taken back, so the check runs before the first request, and reads only
//! URLs. It never turns encryption on, because a lost key loses everything.
//!
//! A backend that the volume has already cannot be refused. If it would publish without a choice,
//! it is *withheld*: read-only until its owner chooses.

use std::path::Path;

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{BackendId, Suggestion};

use super::kinds::peer::members::node_of;
use super::open::parse;
use super::registry::setting::Setting;
use super::spec::BackendSpec;

/// What the owner has said about encrypting a destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EncryptionChoice {
    /// A backend has `encrypt=1`, or a backup has a key or a passphrase.
    Encrypted,
    /// The destination has `encrypt=0`.
    Plaintext,
    Unstated,
}

/// Storage that is about to receive files and their names.
#[derive(Debug, Clone)]
pub struct Destination {
    /// The subject of messages, such as `backend "s3"`.
    pub name: String,
    pub encryption: EncryptionChoice,
    /// The step that encrypts it, such as `add encrypt=1 to its URL`, unless there is none.
    pub how_to_encrypt: Option<&'static str>,
    /// Why anyone can read what it stores, if it publishes.
    pub exposure: Option<&'static str>,
    /// Whether it has `public=1`.
    pub may_publish: bool,
    /// Whether it is off this machine.
    pub is_remote: bool,
}

/// The result of a check that did not refuse.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clearance {
    Allowed,
    /// A command at a terminal proposes encryption first. Any other caller goes ahead.
    Ask,
}

impl Destination {
    /// Describes a backend. A backup target at the same URL differs in the first three fields.
    pub fn of_backend(spec: &BackendSpec) -> Self {
        let options = spec.options();
        let encryption = match options.encrypt {
            Some(true) => EncryptionChoice::Encrypted,
            Some(false) => EncryptionChoice::Plaintext,
            None => EncryptionChoice::Unstated,
        };

        let parsed = parse(&spec.url).ok();
        let parsed = parsed.as_ref();
        let can_encrypt =
            parsed.is_some_and(|url| url.kind.setting(Setting::ENCRYPT.key).is_some());
        Self {
            name: format!("backend \"{}\"", spec.id),
            encryption,
            how_to_encrypt: can_encrypt.then_some("add encrypt=1 to its URL"),
            exposure: parsed.and_then(|url| url.config.exposure()),
            may_publish: options.public,
            is_remote: spec.settings().is_off_machine(),
        }
    }

    /// Returns why anyone could read the files there, if the owner has not accepted that.
    pub fn unaccepted_exposure(&self) -> Option<&'static str> {
        let is_chosen = self.may_publish || self.encryption == EncryptionChoice::Encrypted;
        self.exposure.filter(|_| !is_chosen)
    }

    /// Decides whether this new destination may receive the files of a volume with `backends`.
    ///
    /// # Errors
    /// `Usage`, with a hint that names both choices.
    pub fn check(&self, backends: &[BackendSpec]) -> Result<Clearance> {
        let name = &self.name;
        let is_unstated = self.encryption == EncryptionChoice::Unstated;
        let needs_statement = is_unstated && backends.iter().any(BackendSpec::is_encrypted);

        if let Some(cause) = self.unaccepted_exposure() {
            let settings = if needs_statement { "public=1 and encrypt=0" } else { "public=1" };
            let accept = format!(
                "add {settings} to its URL to accept publication, which also suits a private node"
            );
            return Err(usage(format!(
                "{name} would publish every file and name, whatever their permissions: {cause}"
            ))
            .with_hint(self.choices(&accept)));
        }
        if needs_statement {
            return Err(usage(format!(
                "the volume has an encrypted backend, but {name} would get files and names in \
                 plaintext"
            ))
            .with_hint(self.choices("add encrypt=0 to its URL to store plaintext there")));
        }

        let is_undecided = is_unstated && !self.may_publish && self.how_to_encrypt.is_some();
        Ok(if is_undecided && self.is_remote { Clearance::Ask } else { Clearance::Allowed })
    }

    /// Returns the hint of a refusal: how to encrypt, and how to `accept` plaintext.
    fn choices(&self, accept: &str) -> String {
        match self.how_to_encrypt {
            Some(step) => format!("to encrypt it, {step}; or {accept}"),
            None => format!("this kind of storage cannot be encrypted; {accept}"),
        }
    }
}

/// Returns whether anyone may be able to fetch what the backend stores, encrypted or not.
pub fn is_public(url: &str) -> bool {
    parse(url).is_ok_and(|parsed| parsed.config.exposure().is_some())
}

/// Checks a backend that is to join `backends`.
///
/// One whose URL is read-only receives nothing. The store of a cluster's node is that node's own
/// disk, which has the volume folder and its plaintext anyway.
pub fn check_new_backend(spec: &BackendSpec, backends: &[BackendSpec]) -> Result<Clearance> {
    if spec.has_read_only_url() || node_of(&spec.url).is_some() {
        return Ok(Clearance::Allowed);
    }
    Destination::of_backend(spec).check(backends)
}

/// Checks the change of a backend's URL from `old` to `new`. A backend that becomes writable counts
/// as new, because it was not checked when it was added.
pub fn check_changed_backend(
    old: &BackendSpec,
    new: &BackendSpec,
    backends: &[BackendSpec],
) -> Result<()> {
    if old.has_read_only_url() {
        check_new_backend(new, backends)?;
    }
    Ok(())
}

/// A backend of the volume that gets nothing new, because it would publish it in plaintext.
#[derive(Debug, Clone)]
pub struct Withheld {
    pub id: BackendId,
    cause: &'static str,
}

impl Withheld {
    pub fn of(spec: &BackendSpec) -> Option<Self> {
        if !spec.is_withheld() {
            return None;
        }

        let cause = Destination::of_backend(spec).unaccepted_exposure();
        debug_assert!(cause.is_some(), "the check allows a backend that is withheld");
        Some(Self { id: spec.id.clone(), cause: cause? })
    }

    /// Describes the problem in a sentence.
    pub fn problem(&self) -> String {
        format!(
            "Backend \"{}\" takes no new files or names, because it would publish them: {}.",
            self.id, self.cause
        )
    }

    /// Names both ways out for backend `id`, as a phrase. The commands name `volume`, if given.
    pub fn remedy(id: &str, volume: Option<&Path>) -> String {
        let on_volume = |command: Suggestion| match volume {
            Some(dir) => command.on(dir),
            None => command,
        };
        let accept = on_volume(Suggestion::cairn("backend set").arg(id).words("public=1"));
        let replace = on_volume(Suggestion::cairn("backend replace").arg(id).words("URL"));
        format!(
            "run {accept} to accept publication, which also suits a private node, or move to \
             private or encrypted storage with {replace}"
        )
    }

    /// Returns the problem and the remedy as a phrase, for a list of causes.
    pub fn as_cause(&self, volume: &Path) -> String {
        format!(
            "backend \"{}\" takes no new files or names, because it would publish them; {}",
            self.id,
            Self::remedy(self.id.as_str(), Some(volume))
        )
    }

    /// Returns the problem and the remedy.
    pub fn describe(&self, volume: &Path) -> String {
        format!("{} To go on, {}.", self.problem(), Self::remedy(self.id.as_str(), Some(volume)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(url: &str) -> BackendSpec {
        BackendSpec::parse(url, &[]).unwrap()
    }

    #[test]
    fn publishing_needs_encryption_or_public() {
        for url in [
            "ipfs://127.0.0.1:1/exposure?id=x",
            "ipfs-cluster://127.0.0.1:1?id=x&replication_min=2",
            "pinning+http://127.0.0.1:1?id=x&gateway=http://127.0.0.1:1",
            "pinata://photos?id=x&auth=env:JWT&gateway=http://127.0.0.1:1",
        ] {
            for (settings, is_allowed) in [
                ("", false),
                ("&public=0", false),
                ("&encrypt=0", false),
                ("&public=1", true),
                ("&encrypt=1", true),
                ("&read_only=1", true),
            ] {
                let spec = spec(&format!("{url}{settings}"));
                let expected = is_allowed.then_some(Clearance::Allowed);
                assert_eq!(check_new_backend(&spec, &[]).ok(), expected, "{}", spec.url);
                assert_eq!(Withheld::of(&spec).is_none(), is_allowed, "{}", spec.url);
            }
            assert!(BackendSpec::parse(&format!("{url}&public=perhaps"), &[]).is_err());
        }
        assert!(BackendSpec::parse("file:///disk?public=1", &[]).is_err());
    }

    #[test]
    fn encrypted_volume_needs_a_statement() {
        let backends = [spec("file:///sealed?encrypt=1")];
        let check = |url: &str| check_new_backend(&spec(url), &backends).ok();
        for url in ["file:///disk?id=x", "cairn://127.0.0.1:1?id=x", "ipfs://127.0.0.1:1?public=1"]
        {
            assert_eq!(check(url), None, "{url}");
            assert_eq!(check(&format!("{url}&encrypt=0")), Some(Clearance::Allowed), "{url}");
        }
    }

    #[test]
    fn only_undecided_remote_storage_is_asked_about() {
        let check = |url: &str| check_new_backend(&spec(url), &[]).unwrap();
        assert_eq!(check("sftp://nas.invalid/cairn"), Clearance::Ask);
        assert_eq!(check("sftp://nas.invalid/cairn?encrypt=0"), Clearance::Allowed);
        assert_eq!(check("sftp://nas.invalid/cairn?encrypt=1"), Clearance::Allowed);
        assert_eq!(check("sftp://127.0.0.1/cairn"), Clearance::Allowed);
        assert_eq!(check("sftp://127.0.0.1/cairn?host=nas"), Clearance::Ask);
    }
}
