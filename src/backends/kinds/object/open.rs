//! Opens an object store in the layout that its URL selects.

use std::sync::Arc;

use super::as_is::Objects;
use super::backend::ObjectBackend;
use super::store::Store;
use crate::backend::Backend;
use crate::error::BackendError;
use crate::layout::as_is::AsIsBackend;
use crate::layout::pack::{Limits, PackFormat};
use crate::registry::config::OpenContext;

/// Opens a backend on the store that `make_store` builds.
///
/// If `packs` is set, small blocks and the leaves of a file are combined into objects, whose size
/// limits are derived from `pack_size`. If the URL has `as_is=1`, the backend instead reads
/// ordinary files that other tools wrote.
pub(crate) fn open_store(
    make_store: impl Fn() -> Result<Store, BackendError> + Send + 'static,
    packs: bool,
    pack_size: usize,
    context: OpenContext<'_>,
) -> Result<Arc<dyn Backend>, BackendError> {
    let OpenContext { options, create, cache_dir, deadline, .. } = context;
    if let Some(slot) = context.plain_folder {
        slot.offer(super::plain_folder::ObjectFolder(make_store()?));
    }

    if options.as_is {
        let files = Arc::new(Objects::open(make_store, deadline)?);
        return Ok(Arc::new(AsIsBackend::new(files, options, cache_dir)?));
    }

    let backend = ObjectBackend::open(make_store, options, create, deadline)?;
    let limits = if backend.bucket.store.packs_only {
        Limits::archives(PackFormat::Car, pack_size)
    } else if packs {
        Limits::small_blocks(pack_size)
    } else {
        // Existing packs must stay readable even when packing is disabled.
        Limits::none(pack_size)
    };
    let backend = backend.with_packs(limits, cache_dir)?;
    Ok(Arc::new(if packs { backend.with_leaf_packs() } else { backend }))
}
