//! [`DataSet`]: stores objects as the pieces of one data set.
//!
//! Each piece holds one object, after a header with its key. The blockchain ("the chain") lists the
//! pieces, and the *catalog* is this process's index of them by key.
//!
//! A write uploads a piece to the provider, asks it to add the piece in a signed transaction, and
//! waits until the chain lists it. The older pieces of the same key are then removed. A read finds
//! the key's newest piece in the catalog, and downloads it from the provider.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use alloy_primitives::{U256, keccak256};
use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::content::piece::data_size;
use cairnfs_base::runtime::progress::restart_deadline;
use cairnfs_base::types::{Cid, counted};
use futures_util::{StreamExt, TryStreamExt, stream};
use uuid::Uuid;

use super::batch::Batcher;
use super::catalog::{Catalog, Submission};
use super::chain::Chain;
use super::health::Health;
use super::piece::{self, HEADER_LEN, Piece};
use super::provider::{Polling, Provider};
use super::settings::FilecoinSettings;
use super::signer::{Permission, Scope, Signer};
use crate::error::{BackendError, ErrorKind, Result};
use crate::kinds::object::Extension;
use crate::kinds::object::adapter::{ObjectEntry, Objects};
use crate::layout::pack::is_pack;
use crate::marker::MARKER;
use crate::notice::{Notices, Topic};

/// The maximum age of the catalog for a read. An epoch of the chain takes 30 s.
const MAX_CATALOG_AGE: Duration = Duration::from_secs(10);
/// The interval of full listings, which show the pieces that have left the data set.
const RELIST_INTERVAL: Duration = Duration::from_mins(10);
/// A piece up to this size is downloaded whole, checked against its CID and cached.
const SMALL_PIECE_BYTES: u64 = 8 << 10;
/// The number of piece headers that are read at a time.
const CONCURRENCY: usize = 16;
/// A second read of a header tells damage in transit from damage in storage.
const HEADER_READ_ATTEMPTS: usize = 2;
/// The most pieces that the provider's software (Curio) adds, and removes, in one transaction.
const MAX_ADDITIONS: usize = 40;
const MAX_REMOVALS: usize = 200;

/// An object store on one Filecoin data set.
pub(super) struct DataSet {
    settings: FilecoinSettings,
    provider: Provider,
    chain: Chain,
    /// The session key: a key that the paying wallet has authorized to sign for it. Without one,
    /// the data set can only be read.
    signer: Option<Signer>,
    catalog: Arc<Catalog>,
    /// Batches the pieces to add. The result of a batch is the path of its transaction's status.
    additions: Batcher<Cid, String>,
    /// Batches the IDs of the pieces to remove.
    removals: Batcher<u64, ()>,
    pub notices: Arc<Notices>,
}

/// The session key, after its permission has been checked, and the scope of its signatures.
struct Authorization<'a> {
    signer: &'a Signer,
    scope: Scope,
}

/// Returns the length of the object in a piece. A piece's CID encodes its size.
fn object_len(piece: &Cid) -> u64 {
    data_size(piece).unwrap_or(0).saturating_sub(HEADER_LEN)
}

impl DataSet {
    pub fn new(
        settings: &FilecoinSettings,
        signer: Option<Signer>,
        catalog: Arc<Catalog>,
    ) -> Result<Self> {
        let node =
            settings.rpc().map_err(|reason| BackendError::new(ErrorKind::Invalid, reason))?;
        let notices = Arc::<Notices>::default();
        if signer.as_ref().is_some_and(|signer| signer.address == settings.wallet) {
            notices.raise(
                Topic::WalletKey,
                "auth= is the wallet's own key, which can spend all its funds",
            );
        }

        let provider = Provider::new(&settings.provider)?;
        let chain = Chain::new(&node.server, node.path)?;
        let additions = Batcher::new(MAX_ADDITIONS);
        let removals = Batcher::new(MAX_REMOVALS);
        Ok(Self {
            settings: settings.clone(),
            provider,
            chain,
            signer,
            catalog,
            additions,
            removals,
            notices,
        })
    }

    /// Reads the list of pieces from the chain, unless the catalog is at most `max_age` old.
    async fn update_listing(&self, max_age: Duration) -> Result<()> {
        let requested_at = Instant::now();
        let is_fresh =
            || self.catalog.state().updated_at.is_some_and(|time| time + max_age >= requested_at);
        if is_fresh() {
            return Ok(());
        }

        // Check again under the lock: another call may have updated the catalog in the meantime.
        let _guard = self.catalog.update_lock.lock().await;
        if is_fresh() {
            return Ok(());
        }

        let now = Instant::now();
        // List only the new pieces, unless a full listing (from ID 0) is due.
        let (known_id, start) = {
            let state = self.catalog.state();
            let is_recent =
                state.fully_listed_at.is_some_and(|time| time.elapsed() < RELIST_INTERVAL);
            (state.data_set, if is_recent { state.next_id } else { 0 })
        };
        let data_set = if known_id.is_some() {
            known_id
        } else {
            let client_id = self.settings.client_data_set_id();
            self.chain.find_data_set(self.settings.wallet, client_id).await?
        };

        let Some(id) = data_set else { return Ok(()) };
        // The other calls fail for a data set that is not live, and with a less useful message.
        let (is_live, scheduled_removals, listing) = tokio::join!(
            self.chain.is_live(id),
            self.chain.scheduled_removals(id),
            self.chain.pieces(id, start)
        );
        if !is_live? {
            let message = format!(
                "data set {id} is no longer live; replace the backend, and use another folder name"
            );
            return Err(BackendError::new(ErrorKind::Unavailable, message));
        }

        let mut state = self.catalog.state();
        state.update(start, &listing?, scheduled_removals?);
        state.data_set = data_set;
        state.updated_at = Some(now);
        if start == 0 {
            state.fully_listed_at = Some(now);
        }
        Ok(())
    }

    /// Like [`Self::update_listing`], and reads the headers of the new pieces.
    async fn update_index(&self, max_age: Duration) -> Result<()> {
        self.update_listing(max_age).await?;
        if self.catalog.state().index_pieces().is_empty() {
            return Ok(());
        }
        let _guard = self.catalog.index_lock.lock().await;
        let new_pieces = self.catalog.state().index_pieces();
        let reads: Vec<_> = new_pieces.into_iter().map(|piece| self.read_header(piece)).collect();
        stream::iter(reads).buffer_unordered(CONCURRENCY).try_collect::<()>().await
    }

    /// Reads the key of a piece into the catalog, or marks the piece as unreadable.
    async fn read_header(&self, piece: Cid) -> Result<()> {
        let key = self.read_key(&piece).await?;

        // Each header is progress, so that indexing a large data set does not time out.
        restart_deadline(tokio::time::Instant::now());
        let mut state = self.catalog.state();
        if let Some(key) = key {
            state.record_key(piece, key);
        } else {
            tracing::warn!(%piece, "ignoring a piece that is not served intact");
            state.unreadable_pieces.insert(piece);
        }
        Ok(())
    }

    /// Returns the key in the header of a piece, or `None` if the header is not served intact.
    async fn read_key(&self, piece: &Cid) -> Result<Option<String>> {
        if data_size(piece).is_none_or(|len| len < HEADER_LEN) {
            return Ok(None);
        }

        for _ in 0..HEADER_READ_ATTEMPTS {
            if let Some(header) = self.read_piece(piece, 0..HEADER_LEN).await?
                && let Some(key) = piece::key_of(&header)
            {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Reads a range within a piece. Returns `None` if the provider does not serve the piece, or
    /// serves a small one damaged.
    async fn read_piece(&self, piece: &Cid, range: Range<u64>) -> Result<Option<Bytes>> {
        let len = data_size(piece).unwrap_or(0);
        if len > SMALL_PIECE_BYTES {
            return self.provider.read(piece, range).await;
        }

        let range = range.start as usize..range.end as usize;
        if let Some(data) = self.catalog.small_pieces.get(piece) {
            return Ok(Some(data.slice(range)));
        }

        let Some(data) = self.provider.read(piece, 0..len).await? else { return Ok(None) };
        if piece::cid_of(&data)? != *piece {
            return Ok(None);
        }
        self.catalog.small_pieces.insert(*piece, data.clone());
        Ok(Some(data.slice(range)))
    }

    /// Returns the current piece of a key.
    async fn find_piece(&self, key: &str, max_age: Duration) -> Result<Option<Cid>> {
        if key == MARKER {
            // The marker, the object that identifies the backend, is always the first piece.
            // Opening the backend therefore reads no other header.
            self.update_listing(max_age).await?;
            return Ok(self.catalog.state().oldest_piece());
        }
        self.update_index(max_age).await?;
        let mut state = self.catalog.state();
        state.index_pieces();
        Ok(state.current_piece(key))
    }

    /// Returns for how many more seconds `signer` has `permission`. The wallet's own key never
    /// expires.
    async fn key_seconds_left(&self, signer: &Signer, permission: Permission) -> Result<u64> {
        if signer.address == self.settings.wallet {
            return Ok(u64::MAX);
        }
        let expires_at =
            self.chain.authorized_until(self.settings.wallet, signer.address, permission).await?;
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        Ok(expires_at.saturating_sub(now))
    }

    /// Returns the signer and the scope for a signature, after checking that the signer has
    /// `permission`.
    async fn authorize(&self, permission: Permission) -> Result<Authorization<'_>> {
        let denied = |message: String| BackendError::new(ErrorKind::Denied, message);
        let Some(signer) = &self.signer else {
            return Err(denied("writing needs a session key: set auth=".into()));
        };
        if self.key_seconds_left(signer, permission).await? == 0 {
            return Err(denied(format!(
                "the key {} is not authorized for {permission:?} by the wallet {}, or has expired",
                signer.address, self.settings.wallet
            )));
        }

        let contracts = self.chain.contracts().await?;
        let client_id = self.settings.client_data_set_id();
        let scope = Scope::new(contracts.chain_id, contracts.service, client_id);
        Ok(Authorization { signer, scope })
    }

    /// Fails with `ReadOnly` if the data set's service was terminated. A provider blocks a client
    /// that keeps adding pieces to such a data set.
    async fn refuse_if_terminated(&self, data_set: u64) -> Result<()> {
        if self.chain.end_epoch(data_set).await?.is_none() {
            return Ok(());
        }
        let message =
            format!("the service for data set {data_set} was terminated; replace the backend");
        Err(BackendError::new(ErrorKind::ReadOnly, message))
    }

    /// Uploads a piece and asks the provider to add it. The first piece creates the data set.
    async fn submit(&self, piece: Cid, data: Bytes) -> Result<Arc<Submission>> {
        let (data_set, first_id) = {
            let state = self.catalog.state();
            (state.data_set, state.next_id)
        };

        let announcement = self.additions.announce();
        let Authorization { signer, scope } = self.authorize(Permission::AddPieces).await?;
        match data_set {
            Some(id) => self.refuse_if_terminated(id).await?,
            None => {
                self.authorize(Permission::CreateDataSet).await?;
            }
        }
        self.provider.upload(&piece, data).await?;
        drop(announcement);

        let sign = |pieces: &[Cid]| {
            let nonce: U256 = keccak256(Uuid::new_v4().as_bytes()).into();
            signer.sign_addition(&scope, nonce, pieces)
        };
        let status_path = if let Some(id) = data_set {
            self.await_creation().await?;
            let sign = &sign;
            let add = |pieces: Vec<Cid>| async move {
                self.provider.add(id, &pieces, &sign(&pieces)).await
            };
            self.additions.submit(piece, add).await?
        } else {
            let extra_data = signer.sign_creation(
                &scope,
                self.settings.wallet,
                self.settings.payee,
                sign(&[piece]),
            );
            let service = self.chain.contracts().await?.service;
            let path = self.provider.create(service, &piece, &extra_data).await?;
            self.catalog.state().creation_status_path = Some(path.clone());
            path
        };

        let sent_at = Instant::now();
        let is_confirmed = AtomicBool::new(false);
        let submission = Arc::new(Submission { status_path, first_id, sent_at, is_confirmed });
        self.catalog.state().add_submission(piece, &submission);
        Ok(submission)
    }

    /// Polls until the chain lists the piece. Fails if the provider reports that the transaction
    /// was rejected.
    async fn confirm(&self, piece: &Cid, submission: &Submission) -> Result<()> {
        let mut polling = Polling::start();
        while !submission.is_confirmed.load(Ordering::Acquire) {
            polling.pause("the chain to confirm a piece").await?;
            self.update_listing(Duration::ZERO).await?;
            if !submission.is_confirmed.load(Ordering::Acquire)
                && self.provider.is_rejected(&submission.status_path).await
            {
                self.catalog.state().remove_submission(piece);
                self.catalog
                    .state()
                    .creation_status_path
                    .take_if(|path| *path == submission.status_path);
                let message =
                    "the chain rejected the transaction; check the wallet's funds and allowances";
                return Err(BackendError::new(ErrorKind::Other, message));
            }
        }

        self.await_creation().await
    }

    /// If this process has just created the data set, waits until the provider has registered it.
    async fn await_creation(&self) -> Result<()> {
        let Some(path) = self.catalog.state().creation_status_path.clone() else { return Ok(()) };
        self.provider.await_creation(&path).await?;
        self.catalog.state().creation_status_path = None;
        Ok(())
    }

    /// Asks the provider to remove pieces, and does not wait for the chain.
    async fn request_removal(&self, ids: &[u64]) -> Result<()> {
        let submit = |id: &u64| self.removals.submit(*id, |ids| self.send_removal(ids));
        let requests: Vec<_> = ids.iter().map(submit).collect();
        futures_util::future::try_join_all(requests).await.map(drop)
    }

    /// Sends one batch of removals, omitting the pieces that are gone or already being removed.
    async fn send_removal(&self, mut ids: Vec<u64>) -> Result<()> {
        let data_set = {
            let state = self.catalog.state();
            ids.retain(|id| state.has_piece(*id) && !state.is_removing(*id));
            state.data_set
        };
        if ids.is_empty() {
            return Ok(());
        }
        let Some(data_set) = data_set else { return Ok(()) };

        let Authorization { signer, scope } =
            self.authorize(Permission::SchedulePieceRemovals).await?;
        let extra_data = signer.sign_removal(&scope, &ids);
        if let Err(error) = self.provider.schedule_removal(data_set, &ids, &extra_data).await {
            // An earlier request may have succeeded without a response.
            self.update_listing(Duration::ZERO).await?;
            if ids.iter().any(|id| self.catalog.state().has_piece(*id)) {
                return Err(error);
            }
        }

        for id in ids {
            self.catalog.state().record_removal_request(id);
        }
        Ok(())
    }

    /// Asks the provider to remove pieces, and waits until the chain has scheduled their removal.
    async fn remove(&self, ids: &[u64]) -> Result<()> {
        self.request_removal(ids).await?;
        let mut polling = Polling::start();
        while ids.iter().any(|id| self.catalog.state().has_piece(*id)) {
            polling.pause("the chain to confirm a removal").await?;
            self.update_listing(Duration::ZERO).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl Objects for DataSet {
    async fn length(&self, key: &str) -> Result<Option<u64>> {
        Ok(self.find_piece(key, MAX_CATALOG_AGE).await?.as_ref().map(object_len))
    }

    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        // The second attempt covers a piece that was replaced after the last update.
        for max_age in [MAX_CATALOG_AGE, Duration::ZERO] {
            let Some(piece) = self.find_piece(key, max_age).await? else { return Ok(None) };
            let len = object_len(&piece);
            let range = range.clone().unwrap_or(0..u64::MAX);
            let range = HEADER_LEN + range.start.min(len)..HEADER_LEN + range.end.min(len);
            if range.is_empty() {
                return Ok(Some(Bytes::new()));
            }
            if let Some(data) = self.read_piece(&piece, range).await? {
                return Ok(Some(data));
            }
        }

        // A pack (an object that holds many blocks) that is not served counts as missing, so that
        // its blocks are repaired. Any other object describes the backend's state, and must not be
        // mistaken for an absent one.
        if key.strip_prefix("packs/").is_some_and(is_pack) {
            return Ok(None);
        }

        let message = format!("the chain lists {key}, but the provider does not serve it intact");
        Err(BackendError::new(ErrorKind::Unavailable, message))
    }

    async fn write(&self, key: &str, data: Bytes) -> Result<()> {
        let Piece { cid: piece, data } = piece::build(key, data).await?;
        let current = self.find_piece(key, Duration::ZERO).await?;
        let is_removing = {
            let state = self.catalog.state();
            state.versions(key).last().is_some_and(|id| state.is_removing(*id))
        };
        let is_stored = current == Some(piece) && !is_removing;
        let would_replace_marker = key == MARKER && current.is_some();
        if is_stored || would_replace_marker {
            return Ok(());
        }

        // A retry waits for the transaction of the first attempt, instead of paying for another.
        let pending = self.catalog.state().submission(&piece);
        let submission = match pending {
            Some(submission) => submission,
            None => self.submit(piece, data.clone()).await?,
        };
        self.catalog.state().record_key(piece, key.to_owned());
        if data.len() as u64 <= SMALL_PIECE_BYTES {
            self.catalog.small_pieces.insert(piece, data);
        }
        self.confirm(&piece, &submission).await?;

        let mut replaced_ids = {
            let mut state = self.catalog.state();
            state.index_pieces();
            state.versions(key)
        };
        // The last version is the current one, and stays.
        replaced_ids.pop();
        if let Err(error) = self.request_removal(&replaced_ids).await {
            tracing::warn!(%error, key, "cannot remove a replaced piece; retrying at the next write");
        }

        self.catalog.save().await;
        Ok(())
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let announcement = self.removals.announce();
        self.find_piece(key, Duration::ZERO).await?;
        drop(announcement);
        let ids = self.catalog.state().versions(key);
        let Some((newest, older)) = ids.split_last() else { return Ok(()) };
        // Remove the newest piece last. Otherwise an older one would become the key's value.
        self.remove(older).await?;
        self.remove(&[*newest]).await
    }

    async fn list(&self, folder: &str, _recursive: bool) -> Result<Vec<ObjectEntry>> {
        self.update_index(Duration::ZERO).await?;
        let objects = {
            let mut state = self.catalog.state();
            state.index_pieces();

            // Only small pieces raise this notice. A larger piece is a pack, whose loss is detected
            // through its missing blocks.
            let is_small =
                |piece: &&Cid| data_size(piece).is_none_or(|len| len <= SMALL_PIECE_BYTES);
            let unreadable_count = state.unreadable_pieces.iter().filter(is_small).count() as u64;
            let message = format!(
                "the provider does not serve {}, which may name a newer checkpoint",
                counted(unreadable_count, "small piece", "small pieces")
            );
            self.notices.set(Topic::UnreadableNames, (unreadable_count > 0).then_some(message));
            state.objects_in(folder)
        };
        self.catalog.save().await;
        Ok(objects
            .into_iter()
            .map(|(key, piece)| ObjectEntry { key, len: object_len(&piece) })
            .collect())
    }
}

#[async_trait]
impl Extension for DataSet {
    async fn probe(&self) -> Result<()> {
        self.update_listing(Duration::ZERO).await?;
        let Some(id) = self.catalog.state().data_set else { return Ok(()) };
        let key_seconds_left = async {
            let Some(signer) = &self.signer else { return Ok(None) };
            self.key_seconds_left(signer, Permission::AddPieces).await.map(Some)
        };
        let (epoch, last_proven, funded_until, end_epoch, key_seconds_left) = tokio::try_join!(
            self.chain.epoch(),
            self.chain.last_proven_epoch(id),
            self.chain.funded_until(self.settings.wallet),
            self.chain.end_epoch(id),
            key_seconds_left,
        )?;

        let unreadable_pieces = self.catalog.state().unreadable_pieces.len();
        let health = Health {
            epoch,
            last_proven,
            funded_until,
            end_epoch,
            key_seconds_left,
            unreadable_pieces,
        };
        health.report(self.settings.funds_alarm, &self.notices);
        self.provider.ping().await?;

        // The probe writes nothing, so it runs the checks that would make a write fail.
        if self.signer.is_some() {
            self.authorize(Permission::AddPieces).await?;
            self.refuse_if_terminated(id).await?;
        }
        Ok(())
    }
}
