//! `cairn key`: lists and changes the keyring, which holds the keys of the encrypted backends.
//!
//! The keyring has one slot for each passphrase or key that can open the encrypted backends. A
//! change takes two steps: the keyring in the volume is edited, and then copied to every encrypted
//! backend. `cairn key sync` repeats the second step if it has failed.
//!
//! A rotation starts a new key epoch: new data is encrypted with a new key, and old data is
//! re-encrypted in the background.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use cairnfs_admin::backend::encryption::remembered_states;
use cairnfs_backends::encryption::key_store::{KeyEdit, KeyStore, no_keys};
use cairnfs_backends::encryption::keyring::{Keyring, NewSlot, Slot, SlotKind};
use cairnfs_backends::encryption::state::EncryptionState;
use cairnfs_backends::{BackendSpec, is_public};
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, not_found, usage};
use cairnfs_base::types::{Timestamp, printable};
use cairnfs_volume::backend::keys::{self, key_failure};
use cairnfs_volume::config::Settings;
use cairnfs_volume::protocol::operations::backend::keys::{
    EncryptedBackend, ListEncrypted, SyncKeys,
};
use clap::{Args, Subcommand};
use serde::Serialize;

use super::passphrase::{PassphraseOptions, UnlockOptions};
use super::setup::{KeyChange, edit_keys, first_keys, refuse_second_keyring};
use crate::cli::client::Target;
use crate::cli::output::{Output, line, print_stderr, shown};
use crate::cli::table::Table;
use crate::daemon::has_joined;

/// Number of characters of a public key that are shown for a slot without a label.
const SHOWN_KEY_CHARS: usize = 62;

#[derive(Debug, Subcommand)]
pub(crate) enum KeyVerb {
    /// List the key slots, and the state of each encrypted backend.
    Ls,
    /// Add a passphrase, an age key or a recovery key.
    ///
    /// The first one creates the volume's keys, and prints a recovery key.
    #[command(after_help = "\
            Examples:\n  \
            cairn key add --label laptop ~/data     (asks for a passphrase)\n  \
            cairn key add --recipient \"$(age-keygen -y key.txt)\" ~/data\n\n\
            To change a passphrase, add the new one and remove the old slot.")]
    Add(AddKey),
    /// Remove a slot, and rotate the keys so that it opens no new data.
    Rm {
        /// Slot ID, as in `cairn key ls`.
        slot: String,
        /// Wait until the old data is re-encrypted.
        #[arg(long)]
        wait: bool,
    },
    /// Start a new key epoch; a mount re-encrypts the old data in the background.
    Rotate {
        /// Use post-quantum keys from now on; reading them by hand needs age 1.3.
        #[arg(long)]
        post_quantum: bool,
        /// Wait until the old data is re-encrypted.
        #[arg(long)]
        wait: bool,
    },
    /// Store the current slots on every encrypted backend.
    Sync {
        /// Also wait until conversions and rotations have finished.
        #[arg(long)]
        wait: bool,
    },
    /// Write the keys of all epochs as an age identity file.
    Export {
        /// New file to write; `-` for standard output.
        #[arg(short, long, value_name = "FILE")]
        output: PathBuf,
    },
    /// Fetch the keys from the backends, if the volume folder lacks them.
    Unlock {
        /// A backend to read them from [default: the volume's encrypted backends].
        #[arg(long, value_name = "URL")]
        from: Option<String>,
        /// Accept the keys of a copy of the volume whose `cairn key ls` shows this fingerprint.
        #[arg(long, value_name = "FINGERPRINT")]
        trust: Option<String>,
        #[command(flatten)]
        unlock: UnlockOptions,
    },
}

#[derive(Debug, Args)]
pub(crate) struct AddKey {
    /// Public age key whose private key opens the slot.
    #[arg(long, value_name = "AGE_RECIPIENT", conflicts_with_all = ["passphrase_file", "passphrase_command"])]
    recipient: Option<String>,
    /// Generate and print another recovery key.
    #[arg(long, conflicts_with_all = ["recipient", "passphrase_file", "passphrase_command"])]
    recovery: bool,
    /// Text that `cairn key ls` shows.
    #[arg(long, default_value = "", hide_default_value = true)]
    label: String,
    /// For the first key: use post-quantum keys; reading them by hand needs age 1.3.
    #[arg(long)]
    post_quantum: bool,
    #[command(flatten)]
    passphrase: PassphraseOptions,
}

#[derive(Serialize)]
struct SlotRow<'k> {
    id: &'k str,
    kind: SlotKind,
    label: &'k str,
    created: String,
    /// Only for a user's own key. The generated public keys stay secret.
    recipient: Option<&'k str>,
}

/// The output of the commands that show or change the keyring.
#[derive(Serialize)]
struct Listing<'k> {
    epoch: u32,
    post_quantum: bool,
    fingerprint: String,
    slots: Vec<SlotRow<'k>>,
    backends: &'k [EncryptedBackend],
}

fn slot_row(slot: &Slot) -> SlotRow<'_> {
    let created = Timestamp { seconds: slot.created, nanoseconds: 0 }.to_system();
    SlotRow {
        id: &slot.id,
        kind: slot.kind,
        label: &slot.label,
        created: humantime::format_rfc3339_seconds(created).to_string(),
        recipient: (slot.kind == SlotKind::Identity).then_some(&slot.recipient),
    }
}

fn slot_table(slots: &[SlotRow<'_>]) -> Table {
    let mut table = Table::new(&["SLOT", "KIND", "CREATED", "LABEL"]);
    for SlotRow { id, kind, label, created, recipient } in slots {
        let kind = match kind {
            SlotKind::Passphrase => "passphrase",
            SlotKind::Identity => "age key",
            SlotKind::Recovery => "recovery key",
        };
        let label = match recipient {
            Some(key) if label.is_empty() => key.chars().take(SHOWN_KEY_CHARS).collect(),
            _ => printable(label),
        };
        table.row(vec![(*id).into(), kind.into(), created.clone(), label]);
    }
    table
}

/// Durably writes a new file that only its owner can read. Fails if it exists.
fn write_private_file(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// The volume and the keyring that a subcommand of `cairn key` works on.
struct KeyCommand<'o> {
    target: Target,
    keys: KeyStore,
    encrypted_specs: Vec<BackendSpec>,
    output: &'o Output,
}

/// Runs a subcommand of `cairn key`.
pub(crate) fn key(verb: KeyVerb, volume: Option<PathBuf>, output: &Output) -> Result<()> {
    let target = Target::of_volume(volume)?;
    let mut encrypted_specs = Settings::load(target.volume()).map_err(usage)?.config.backends;
    encrypted_specs.retain(BackendSpec::is_encrypted);
    let command =
        KeyCommand { keys: KeyStore::of_volume(target.volume()), target, encrypted_specs, output };
    match verb {
        KeyVerb::Ls => command.print(None, &command.backend_states()),
        KeyVerb::Add(request) => command.add(&request),
        KeyVerb::Rm { slot, wait } => {
            command.edit(KeyEdit::Remove(slot.trim().to_lowercase()))?;
            let change = format!("Removed slot {} and rotated the keys.", printable(&slot));
            command.sync(Some(change), wait)
        }
        KeyVerb::Rotate { post_quantum, wait } => {
            command.edit(KeyEdit::Rotate { post_quantum })?;
            command.sync(Some("Rotated the keys.".to_owned()), wait)
        }
        KeyVerb::Sync { wait } => command.sync(None, wait),
        KeyVerb::Export { output: file } => command.export(&file),
        KeyVerb::Unlock { from, trust, unlock } => {
            let trust = trust.map(|text| text.trim().to_lowercase());
            command.unlock(from.as_deref(), trust.as_deref(), &unlock)
        }
    }
}

impl KeyCommand<'_> {
    /// Loads the volume's keyring. Fails if it has none.
    fn keyring(&self) -> Result<Keyring> {
        self.keys.load().and_then(|keyring| keyring.ok_or_else(no_keys)).map_err(key_failure)
    }

    /// Changes the keyring, which must exist already.
    fn edit(&self, edit: KeyEdit) -> Result<()> {
        self.keyring()?;
        edit_keys(&self.target, edit, self.output)
    }

    /// Returns the state of the backends as the leader last saw it, or else as this machine did.
    fn backend_states(&self) -> Vec<EncryptedBackend> {
        if has_joined(self.target.volume()) && self.target.mountpoint().is_some() {
            match self.target.call(&ListEncrypted {}, self.output) {
                Ok(states) => return states,
                Err(_) => self.output.note("no leader responds, so this may be out of date"),
            }
        }
        remembered_states(self.target.volume(), &self.encrypted_specs)
    }

    /// Prints `summary`, the slots of the keyring, and the state of the `backends`.
    fn print(&self, summary: Option<String>, backends: &[EncryptedBackend]) -> Result<()> {
        let keyring = self.keyring()?;
        let epoch = keyring.epoch();
        let post_quantum = keyring.post_quantum;
        let listing = Listing {
            epoch,
            post_quantum,
            fingerprint: keyring.fingerprint(),
            slots: keyring.slots.iter().map(slot_row).collect(),
            backends,
        };

        let slots = slot_table(&listing.slots);
        let mut states = Table::new(&["BACKEND", "STATE", "SLOTS"]);
        for backend in backends {
            let slots = if backend.has_keys { "current" } else { "outdated" };
            states.row(vec![backend.id.clone(), backend.encryption.as_str().into(), slots.into()]);
        }

        let mut lines: Vec<String> = summary.into_iter().chain(slots.lines()).collect();
        lines.push(format!(
            "\nKey epoch {epoch}{}. Fingerprint: {}",
            if post_quantum { ", post-quantum" } else { "" },
            listing.fingerprint
        ));

        if backends.is_empty() {
            lines.push("No backend is encrypted yet; add one with encrypt=1 in its URL.".into());
        } else {
            lines.extend(states.lines());
        }
        self.output.lines(&listing, &lines);
        Ok(())
    }

    /// Stores the keyring on the backends, and prints the result. `change` describes the preceding
    /// edit. With `wait`, it also waits for old data to be re-encrypted, and fails if some remains.
    fn sync(&self, change: Option<String>, wait: bool) -> Result<()> {
        self.keyring()?;
        if self.encrypted_specs.is_empty() {
            return self.print(change, &[]);
        }

        let synced = self.target.call(&SyncKeys { wait, change: change.clone() }, self.output);
        let hint =
            "the keyring is saved in the volume, but not on the backends; run `cairn key sync`";
        let backends = synced.map_err(|error| error.with_hint(hint))?;
        self.print(change, &backends)?;

        let mut problems = Vec::new();
        for EncryptedBackend { id, error, encryption, .. } in &backends {
            if let Some(error) = error {
                problems.push(format!("backend \"{id}\" was not updated: {error}"));
            } else if wait && *encryption != EncryptionState::Encrypted {
                problems.push(format!(
                    "backend \"{id}\" still has old data, in a damaged block or in the journal of \
                     an open file"
                ));
            }
        }
        if problems.is_empty() {
            return Ok(());
        }

        Err(Error::new(ErrorCode::Degraded, problems.join("; "))
            .with_hint("a mount keeps trying; so does `cairn key sync`"))
    }

    /// Adds a slot. If the volume has no keyring yet, this creates one, with a recovery key as
    /// well.
    fn add(&self, request: &AddKey) -> Result<()> {
        let existing = self.keys.load().map_err(key_failure)?;
        match &existing {
            None => refuse_second_keyring(self.target.volume())?,
            Some(keyring) if request.post_quantum && !keyring.post_quantum => {
                return Err(usage("the keys exist already; run `cairn key rotate --post-quantum`"));
            }
            Some(_) => {}
        }

        let post_quantum =
            existing.as_ref().map_or(request.post_quantum, |keyring| keyring.post_quantum);
        let label = &request.label;
        // `None` stands for a recovery key, which is generated below.
        let slot = match &request.recipient {
            Some(recipient) => Some(NewSlot::recipient(recipient, label).map_err(key_failure)?),
            None if request.recovery => None,
            None => {
                let passphrase = request.passphrase.new_passphrase()?;
                Some(NewSlot::passphrase(&passphrase, label, post_quantum).map_err(key_failure)?)
            }
        };

        let change = match (existing, slot) {
            (None, slot) => first_keys(post_quantum, slot)?,
            (Some(_), Some(slot)) => KeyChange { edit: KeyEdit::Add(slot), recovery_key: None },
            (Some(_), None) => {
                let (slot, key) = NewSlot::recovery(label, post_quantum).map_err(key_failure)?;
                KeyChange { edit: KeyEdit::Add(slot), recovery_key: Some(key) }
            }
        };

        let summary = change.edit.added().last().map(|new| format!("Added slot {}.", new.slot.id));
        change.commit(|edit| edit_keys(&self.target, edit, self.output))?;
        // A new slot does not re-encrypt any data.
        let wait = false;
        self.sync(summary, wait)
    }

    /// Writes the keys of all epochs to the new file `file`, or to standard output for `-`.
    fn export(&self, file: &Path) -> Result<()> {
        let keyring = self.keyring()?;
        let post_quantum =
            keyring.post_quantum || self.encrypted_specs.iter().any(|spec| is_public(&spec.url));
        let text = keyring.export(post_quantum);
        if file == Path::new("-") {
            line(text.expose().trim_end());
            return Ok(());
        }

        write_private_file(file, text.expose().as_bytes())
            .map_err(|error| failed(format!("cannot write {}: {error}", shown(file))))?;

        let summary = format!(
            "Wrote the keys to {}. They open the encrypted backends until the next rotation.",
            shown(file)
        );
        self.output.sentence(
            &serde_json::json!({ "file": shown(file), "epoch": keyring.epoch() }),
            &summary,
        );
        Ok(())
    }

    /// Fetches the keyring from the backend `from`, or else from every encrypted one.
    fn unlock(
        &self,
        from: Option<&str>,
        trust: Option<&str>,
        options: &UnlockOptions,
    ) -> Result<()> {
        let specs = match from {
            Some(url) => vec![BackendSpec::parse(url, &[]).map_err(usage)?],
            None => self.encrypted_specs.clone(),
        };
        let mut is_unlocked = false;
        let mut last_failure = None;
        for spec in specs {
            let files = match keys::key_files(&spec) {
                Ok(files) if files.is_empty() => continue,
                Ok(files) => files,
                Err(error) => {
                    print_stderr(format_args!("cairn: backend \"{}\": {error}", spec.id));
                    continue;
                }
            };

            match keys::unlock(&files, &self.keys, &|| options.credential(), trust) {
                Ok(Some(dropped_slots)) => {
                    is_unlocked = true;
                    for slot in &dropped_slots {
                        self.note_dropped_slot(slot);
                    }
                }
                Ok(None) => return Err(keys::credential_needed()),
                Err(failure) => last_failure = Some((spec.id, failure)),
            }
        }

        match last_failure {
            Some((id, failure)) => Err(failure.after(&format!("backend \"{id}\""))),
            None if is_unlocked => {
                self.output.note("a mount uses the keys at its next probe, or after `cairn heal`");
                self.print(
                    Some("The volume has the keys of its backends.".into()),
                    &remembered_states(self.target.volume(), &self.encrypted_specs),
                )
            }
            None => Err(not_found("no reachable backend has a key file")),
        }
    }

    /// Reports a slot that was left out when the local keyring and a backend's were merged.
    fn note_dropped_slot(&self, Slot { id, label, .. }: &Slot) {
        self.output.note(&format!(
            "slot {} ({}) was in only one of the two keyrings, and was left out; unless it was \
             removed on purpose, run `cairn key add` again",
            printable(id),
            printable(if label.is_empty() { "no label" } else { label })
        ));
    }
}
