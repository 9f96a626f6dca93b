//! The backup targets of a volume, as its history sees them.
//!
//! The backups of a target are known from its [`Catalog`]. A *listing* brings that up to date. It
//! runs on its own thread, so that a target that is slow or asleep delays no command which has found
//! what it needs nearer. A target that cannot be listed is *unknown*, and never taken to be empty.

use std::cell::{Cell, OnceCell, RefCell};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::browse::catalog::Catalog;
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::backup::repository::{Access, Encryption, Repository};
use cairnfs_base::runtime::Worker;
use cairnfs_base::types::error::{Error, Result, damaged, failed};
use cairnfs_volume::Volume;
use cairnfs_volume::config::BackupTargets;

use crate::backup::create::open_catalog;
use crate::backup::interruption::Interruption;
use crate::backup::target::{has_had_backups, settings};

/// How long a command waits for the targets if it can do without them.
pub(super) const BRIEF_WAIT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of listings that may run at once, which bounds the threads that a hanging target takes.
const MAX_LISTINGS: usize = 32;
static RUNNING_LISTINGS: AtomicUsize = AtomicUsize::new(0);

/// The keys to try on a target.
#[derive(Clone)]
struct Keys {
    /// Those that the volume knows, or why they cannot be read.
    own: Result<Credentials>,
    /// Those that the user has given to this command.
    given: Credentials,
}

/// Why a target cannot be read, and what to do about it.
#[derive(Clone)]
struct Obstacle {
    error: Error,
    /// Whether the catalog has all of the target's backups nevertheless.
    is_listed: bool,
}

impl From<Error> for Obstacle {
    fn from(error: Error) -> Self {
        Self { error, is_listed: false }
    }
}

fn unreadable(location: &Location, cause: Error) -> Error {
    let hint = cause.hint().unwrap_or("make it readable, and run this again");
    damaged(format!("backup target {location} cannot be read: {}", cause.problem())).with_hint(hint)
}

fn not_connected(location: &Location) -> Error {
    damaged(format!("backup target {location} is not connected")).with_hint(
        "plug it in; if it is gone for good, remove its schedules and run `cairn backup verify \
         --dismiss --from TARGET`",
    )
}

impl Keys {
    /// Chooses the keys for a target. Fails if there are none that could open it.
    fn for_target(&self, location: &Location, encryption: &Encryption) -> Result<Credentials> {
        let (fits, option): (fn(&Credentials) -> bool, _) = match encryption {
            Encryption::None => return Ok(Credentials::default()),
            Encryption::Passphrase => (|keys| keys.passphrase.is_some(), "--passphrase-file"),
            Encryption::Recipients { .. } => (|keys| !keys.identities.is_empty(), "--identity"),
        };
        let hint = format!("pass its key with {option} FILE, or unlock it in the dashboard");
        match &self.own {
            Ok(own) if fits(own) => Ok(own.clone()),
            _ if fits(&self.given) => Ok(self.given.clone()),
            Ok(_) => Err(damaged(format!("backup target {location} is locked")).with_hint(hint)),
            Err(cause) => {
                Err(damaged(format!("backup target {location} is locked: {}", cause.problem()))
                    .with_hint(hint))
            }
        }
    }

    fn open(&self, location: &Location, encryption: &Encryption) -> Result<Repository> {
        let credentials = self.for_target(location, encryption)?;
        let opened = Repository::open(location, &credentials, Access::Read);
        opened.map_err(|cause| unreadable(location, cause.into()))
    }
}

/// What a listing needs, which another thread can own.
#[derive(Clone)]
struct Address {
    location: Location,
    keys: Keys,
    catalog: Arc<Catalog>,
    /// Whether the target is known to have had backups, so that it cannot simply be new.
    has_history: bool,
}

impl Address {
    fn open_locked(&self) -> Result<Option<Repository>> {
        let opened = Repository::open_locked(&self.location);
        opened.map_err(|cause| unreadable(&self.location, cause.into()))
    }

    /// Makes the catalog match the target. Keys are used only if there are new backups.
    fn list(&self) -> Result<(), Obstacle> {
        let Self { location, keys, catalog, .. } = self;
        let fail = |cause| unreadable(location, Error::from(cause));
        let known: Vec<String> = catalog.manifests().0.into_iter().map(|known| known.id).collect();
        let Some(target) = self.open_locked()? else {
            let is_new = !self.has_history && known.is_empty();
            return if is_new { Ok(()) } else { Err(not_connected(location).into()) };
        };

        let stored = target.backup_ids().map_err(fail)?;
        let new: Vec<String> = stored.iter().filter(|id| !known.contains(id)).cloned().collect();
        let mut damage = None;
        if !new.is_empty() {
            let unlocked = keys.open(location, target.encryption())?;
            for manifest in unlocked.manifests_of(&new).map_err(fail)? {
                match manifest {
                    Ok(manifest) => catalog.add_manifest(&manifest),
                    Err(reason) => damage = Some(reason),
                }
            }
        }

        let removed: Vec<String> = known.into_iter().filter(|id| !stored.contains(id)).collect();
        catalog.complete_manifests(&removed);
        if let Some(reason) = damage {
            let error = damaged(format!("backup target {location} has a damaged backup, {reason}"));
            return Err(error.with_hint("run `cairn backup verify`").into());
        }
        let has_keys = keys.for_target(location, target.encryption());
        has_keys.map(drop).map_err(|error| Obstacle { error, is_listed: true })
    }
}

/// The progress of a command's listing of one target.
enum Listing {
    NotStarted,
    Running(Receiver<Result<(), Obstacle>>),
    Ended(Result<(), Obstacle>),
}

/// One backup target, for the duration of one command.
pub(super) struct Target {
    address: Address,
    listing: RefCell<Listing>,
    /// Whether the command needs this target, and so waits for it however long it takes.
    is_awaited: Cell<bool>,
    repository: OnceCell<Result<Repository>>,
}

/// Returns the targets of the volume.
pub(super) fn targets_of(volume: &Volume, given: &Credentials) -> Result<Vec<Target>> {
    let settings = settings(volume)?;
    let mut targets = Vec::new();
    for known in BackupTargets::of(&settings).0 {
        let location = known.location()?;
        // A schedule that has not run yet may be waiting for a disk that has no target.
        let is_remembered = settings.backup_targets.iter().any(|target| target.is_at(&location));
        let has_history = is_remembered || has_had_backups(volume, &settings, &location);
        let own = known.credentials();

        let catalog = Arc::new(open_catalog(volume, &location)?);
        targets.push(Target {
            address: Address {
                location,
                keys: Keys { own, given: given.clone() },
                catalog,
                has_history,
            },
            listing: RefCell::new(Listing::NotStarted),
            is_awaited: Cell::new(false),
            repository: OnceCell::new(),
        });
    }
    Ok(targets)
}

impl Target {
    pub fn location(&self) -> &Location {
        &self.address.location
    }

    pub fn catalog(&self) -> &Catalog {
        &self.address.catalog
    }

    fn not_answering(&self) -> Error {
        damaged(format!("backup target {} has not answered yet", self.location()))
            .with_hint("run this again to include it")
    }

    /// Starts listing the target, unless this command has done so.
    pub fn start_listing(&self) {
        let mut listing = self.listing.borrow_mut();
        if !matches!(*listing, Listing::NotStarted) {
            return;
        }
        if RUNNING_LISTINGS.load(Ordering::Acquire) >= MAX_LISTINGS {
            *listing = Listing::Ended(Err(self.not_answering().into()));
            return;
        }

        let (sender, receiver) = channel();
        let address = self.address.clone();
        let started = Worker::new("cairn-targets").run(move || {
            RUNNING_LISTINGS.fetch_add(1, Ordering::AcqRel);
            let outcome = address.list();
            RUNNING_LISTINGS.fetch_sub(1, Ordering::AcqRel);
            // The command may have ended. The catalog has the result all the same.
            drop(sender.send(outcome));
        });
        *listing = match started {
            Ok(()) => Listing::Running(receiver),
            Err(error) => Listing::Ended(Err(failed(error).into())),
        };
    }

    /// Waits for a listing that has been started, until `deadline` if there is one.
    pub fn await_listing(
        &self,
        deadline: Option<Instant>,
        interruption: &Interruption,
    ) -> Result<()> {
        let mut listing = self.listing.borrow_mut();
        while let Listing::Running(receiver) = &*listing {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(outcome) => *listing = Listing::Ended(outcome),
                Err(RecvTimeoutError::Disconnected) => {
                    *listing = Listing::Ended(Err(self.not_answering().into()));
                }
                Err(_) if deadline.is_some_and(|deadline| Instant::now() >= deadline) => break,
                Err(_) => interruption.check("the wait for a backup target")?,
            }
        }
        Ok(())
    }

    /// Returns why the listing has failed or not ended, and whether the catalog is complete anyway.
    pub fn obstacle(&self) -> Option<(Error, bool)> {
        match &*self.listing.borrow() {
            Listing::NotStarted | Listing::Ended(Ok(())) => None,
            Listing::Running(_) if self.repository.get().is_some_and(Result::is_ok) => None,
            Listing::Running(_) => Some((self.not_answering(), false)),
            Listing::Ended(Err(Obstacle { error, is_listed })) => Some((error.clone(), *is_listed)),
        }
    }

    pub fn is_being_listed(&self) -> bool {
        matches!(*self.listing.borrow(), Listing::Running(_))
    }

    /// Declares that the command cannot do without this target.
    pub fn await_from_now_on(&self) {
        self.is_awaited.set(true);
    }

    /// Returns the open target. Unless it is awaited, it is opened only if it has just answered.
    pub fn repository(&self) -> Result<&Repository> {
        if !self.is_awaited.get() && !matches!(*self.listing.borrow(), Listing::Ended(_)) {
            return Err(self.not_answering());
        }

        let open = || {
            let location = self.location();
            let locked = self.address.open_locked()?.ok_or_else(|| not_connected(location))?;
            if locked.can_read() {
                return Ok(locked);
            }
            self.address.keys.open(location, locked.encryption())
        };
        self.repository.get_or_init(open).as_ref().map_err(Error::clone)
    }
}
