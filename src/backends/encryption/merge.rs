//! Decides what another copy of the keyring may change in this one. See
//! `src/docs/design/storage.md`.
//!
//! Whoever has a slot in the merged keyring can read every epoch. Slots are therefore only taken
//! from a copy whose author already had all of our epochs.
//!
//! Two copies have *diverged* if each has an epoch that the other lacks. The other copy may then
//! come from the holder of a removed slot, so it is accepted only with further [`Evidence`].

use super::keyring::{Epoch, Keyring, Slot, SlotSecret, invalid};
use crate::error::{BackendError, ErrorKind};

/// The evidence that a keyring is authentic, apart from the epochs that it contains.
#[derive(Clone, Copy, Default)]
pub struct Evidence<'e> {
    /// The slot that the user's credential has opened.
    pub opened: Option<&'e SlotSecret>,
    /// The fingerprint that the user has read on another copy of the volume.
    pub fingerprint: Option<&'e str>,
    /// The keyring was sent by the leader of this node's cluster.
    pub is_from_leader: bool,
}

/// The effect of a [`merge`] on the local keyring.
pub(super) enum Merged {
    Unchanged,
    /// The other copy was a later version, and has replaced the local one.
    Replaced,
    /// Both copies had epochs of their own. The result has all of them and a new one, but lacks the
    /// `dropped` slots.
    Joined {
        dropped: Vec<Slot>,
    },
}

/// Returns whether `keyring` has every epoch of `other`.
fn contains_epochs(keyring: &Keyring, other: &Keyring) -> bool {
    other.epochs.iter().all(|epoch| keyring.epochs.contains(epoch))
}

fn unauthenticated_error() -> BackendError {
    let text = "its keyring lacks this volume's newest key, and nothing shows who made it; nothing \
                was changed";
    BackendError::new(ErrorKind::Denied, text).with_hint(
        "if another copy of the volume has changed the keys, run `cairn key ls` there, and pass \
         its fingerprint with --trust. Otherwise somebody else can write to the backend: revoke \
         that access, and run `cairn backend replace`",
    )
}

/// Merges `other` into `own`. Fails if it belongs to another volume, or if it has diverged and
/// `evidence` does not show that it is authentic.
pub(super) fn merge(
    own: &mut Keyring,
    other: &Keyring,
    evidence: Evidence<'_>,
) -> Result<Merged, BackendError> {
    if other.id != own.id {
        return Err(invalid("the backend is encrypted with the keys of another volume"));
    }

    if evidence.fingerprint.is_some_and(|text| text != other.fingerprint()) {
        let text = "its keyring has another fingerprint than --trust; nothing was changed";
        return Err(BackendError::new(ErrorKind::Denied, text));
    }

    let epochs = all_epochs(own, other)?;
    if contains_epochs(other, own) {
        return Ok(replace_if_later(own, other, epochs, evidence));
    }

    if contains_epochs(own, other) {
        return Ok(Merged::Unchanged);
    }

    // The copies have diverged. A fingerprint, if there is one, has been checked above.
    // An endorsement is an HMAC of the epochs, which only the holder of a slot's secret can make.
    let is_endorsed = |slot: &SlotSecret| own.has_slot(&slot.recipient) && slot.has_endorsed(other);
    let is_authentic = evidence.is_from_leader
        || evidence.fingerprint.is_some()
        || evidence.opened.is_some_and(is_endorsed);
    if !is_authentic {
        return Err(unauthenticated_error());
    }

    let slots = slots_to_keep(own, other, evidence);
    let dropped = own.slots.iter().chain(&other.slots).filter(|slot| !slots.contains(slot));
    let dropped = dropped.cloned().collect();
    own.slots = slots;
    own.epochs = epochs;
    own.post_quantum |= other.post_quantum;
    own.revision = own.revision.max(other.revision);
    own.rotate().map(|()| Merged::Joined { dropped })
}

/// Replaces `own` if `other`, which has all of its epochs, is a later version. `epochs` are those
/// of both.
fn replace_if_later(
    own: &mut Keyring,
    other: &Keyring,
    epochs: Vec<Epoch>,
    evidence: Evidence<'_>,
) -> Merged {
    let has_new_epochs = !contains_epochs(own, other);
    let is_leader_update = evidence.is_from_leader && other != own;
    let is_later = has_new_epochs || other.revision > own.revision || is_leader_update;
    if !is_later {
        return Merged::Unchanged;
    }

    // The revision must grow, so that the key files with the old keyring count as outdated. A
    // cluster's node skips that increment, because its keyring should equal the leader's.
    let min_revision = if evidence.is_from_leader { own.revision } else { own.revision + 1 };
    other.clone_into(own);
    own.epochs = epochs;
    own.revision = other.revision.max(min_revision);
    Merged::Replaced
}

/// Returns the epochs of both keyrings, oldest first. Fails if two of them share an ID.
fn all_epochs(own: &Keyring, other: &Keyring) -> Result<Vec<Epoch>, BackendError> {
    let mut epochs = own.epochs.clone();
    for epoch in other.epochs.iter().filter(|epoch| !own.epochs.contains(epoch)) {
        if epochs.iter().any(|existing| existing.id == epoch.id) {
            return Err(invalid(format!("the keyring has two keys with the ID {}", epoch.id)));
        }
        epochs.push(epoch.clone());
    }

    epochs.sort_by(|a, b| (a.number, &a.id).cmp(&(b.number, &b.id)));
    Ok(epochs)
}

/// Selects the slots that remain when two diverged keyrings are joined.
fn slots_to_keep(own: &Keyring, other: &Keyring, evidence: Evidence<'_>) -> Vec<Slot> {
    // A slot that only one copy has may have been removed from the other, so it is dropped.
    // The exceptions are the leader's slots, and the slot that the user has just opened.
    let is_opened =
        |slot: &Slot| evidence.opened.is_some_and(|opened| opened.recipient == slot.recipient);
    let is_kept =
        |slot: &&Slot| evidence.is_from_leader || own.has_slot(&slot.recipient) || is_opened(slot);
    let slots: Vec<Slot> = other.slots.iter().filter(is_kept).cloned().collect();
    if slots.is_empty() { own.slots.clone() } else { slots }
}

#[cfg(test)]
mod tests {
    use super::super::key_store::{KeyEdit, KeyStore};
    use super::super::keyring::NewSlot;
    use super::*;

    const ROTATE: KeyEdit = KeyEdit::Rotate { post_quantum: false };

    struct Folder {
        _dir: tempfile::TempDir,
        keys: KeyStore,
    }

    impl Folder {
        fn empty() -> Self {
            let dir = tempfile::tempdir().unwrap();
            Self { keys: KeyStore::of_volume(dir.path()), _dir: dir }
        }

        /// Returns a volume with the slots of its owner and of a guest.
        fn new() -> (Self, [NewSlot; 2]) {
            let folder = Self::empty();
            let slots = ["owner", "guest"].map(slot);
            folder
                .keys
                .apply(&KeyEdit::Create { post_quantum: false, slots: slots.to_vec() })
                .unwrap();
            (folder, slots)
        }

        /// Returns the folder that a recovery through `slot` gives.
        fn recovered_with(&self, slot: &NewSlot) -> Self {
            let copy = Self::empty();
            copy.keys.import(&self.keyring(), opened(slot)).unwrap();
            copy
        }

        fn keyring(&self) -> Keyring {
            self.keys.load().unwrap().unwrap()
        }

        fn assert_refuses(&self, forged: &Keyring, evidence: Evidence<'_>) {
            let before = self.keyring();
            assert_eq!(self.keys.import(forged, evidence).err().unwrap().kind, ErrorKind::Denied);
            assert!(self.keyring() == before);
        }
    }

    fn slot(label: &str) -> NewSlot {
        NewSlot::recovery(label, false).unwrap().0
    }

    fn opened(slot: &NewSlot) -> Evidence<'_> {
        Evidence { opened: slot.secret.as_ref(), ..Evidence::default() }
    }

    #[test]
    fn outsider_cannot_add_a_slot() {
        let (volume, [owner, _]) = Folder::new();
        // The keyring's ID and the slots are public.
        let mut forged = Keyring::generate(false).unwrap();
        let own = slot("outsider");
        (forged.id, forged.revision) = (volume.keyring().id, 1000);
        forged.slots = vec![owner.slot.clone(), own.slot.clone()];
        forged.endorse(own.secret.as_slice());
        volume.assert_refuses(&forged, opened(&owner));
        volume.assert_refuses(&forged, opened(&own));
    }

    #[test]
    fn holder_of_a_removed_slot_cannot_return() {
        let (volume, [owner, guest]) = Folder::new();
        let theirs = volume.recovered_with(&guest);
        volume.keys.apply(&KeyEdit::Remove(guest.slot.id.clone())).unwrap();
        let before = volume.keyring();
        let mut replayed = theirs.keyring();
        replayed.revision = 1000;
        volume.keys.import(&replayed, opened(&owner)).unwrap();
        assert!(volume.keyring() == before);

        for _ in 0..3 {
            theirs.keys.apply(&ROTATE).unwrap();
            volume.assert_refuses(&theirs.keyring(), opened(&owner));
            volume.assert_refuses(&theirs.keyring(), opened(&guest));
        }
    }

    #[test]
    fn later_copy_replaces_the_keyring() {
        let (volume, [owner, guest]) = Folder::new();
        let other = volume.recovered_with(&owner);
        other.keys.apply(&KeyEdit::Remove(guest.slot.id)).unwrap();
        volume.keys.import(&other.keyring(), Evidence::default()).unwrap();
        assert_eq!(volume.keyring().fingerprint(), other.keyring().fingerprint());
    }

    #[test]
    fn diverged_copies_merge_with_evidence_and_keep_removals() {
        for is_by_fingerprint in [false, true] {
            let (volume, [owner, guest]) = Folder::new();
            let other = volume.recovered_with(&owner);
            volume.keys.apply(&KeyEdit::Remove(guest.slot.id.clone())).unwrap();
            other.keys.apply(&ROTATE).unwrap();
            let other = other.keyring();
            let wrong = volume.keyring().fingerprint();
            let trusting = |text| Evidence { fingerprint: Some(text), ..Evidence::default() };
            volume.assert_refuses(&other, Evidence::default());
            volume.assert_refuses(&other, trusting(&wrong));

            let fingerprint = other.fingerprint();
            let evidence = if is_by_fingerprint { trusting(&fingerprint) } else { opened(&owner) };
            assert!(volume.keys.import(&other, evidence).unwrap() == [guest.slot]);

            let merged = volume.keyring();
            assert!(merged.slots == [owner.slot] && merged.epochs.len() == 4);
            assert!(contains_epochs(&merged, &other) && merged.revision > other.revision);
        }
    }

    #[test]
    fn slot_that_opens_a_trusted_keyring_is_kept() {
        let (volume, [owner, guest]) = Folder::new();
        let other = volume.recovered_with(&owner);
        let new = slot("new");
        volume.keys.apply(&ROTATE).unwrap();
        other.keys.apply(&KeyEdit::Add(new.clone())).unwrap();
        other.keys.apply(&KeyEdit::Remove(owner.slot.id)).unwrap();
        volume.assert_refuses(&other.keyring(), opened(&new));

        let fingerprint = other.keyring().fingerprint();
        let evidence = Evidence { fingerprint: Some(&fingerprint), ..opened(&new) };
        volume.keys.import(&other.keyring(), evidence).unwrap();
        assert!(volume.keyring().slots == [guest.slot, new.slot]);
    }

    #[test]
    fn keyring_of_another_volume_is_refused() {
        let leader = Evidence { is_from_leader: true, ..Evidence::default() };
        assert!(Folder::new().0.keys.import(&Folder::new().0.keyring(), leader).is_err());
    }
}
