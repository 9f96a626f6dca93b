//! The compression and encryption of new packs.
//!
//! An *encoded* pack is a CAR file that is split into zstd frames (see `frames`). If the backend is
//! encrypted, the frames are padded to hide their exact length, and wrapped in an age file.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use cairnfs_base::runtime::buffers::Buffer;
use cairnfs_base::types::Timestamp;
use cairnfs_base::types::error::{Result, damaged};
use uuid::Uuid;

use super::age_payload::{Identity, NewFile, Recipient};
use super::frames;
use crate::backend::Backend;
use crate::error::BackendError;
use crate::layout::pack::car;
use crate::layout::pack::label::{Contents, NamedPack, Sealed};
use crate::layout::pack::name::{encoded_name, key_of};

/// An encrypted pack's length is a multiple of at least this, apart from the age framing.
const PADDING_STEP: usize = 4 << 10;

/// The keys of an encrypted backend, and its state of conversion to them.
#[async_trait]
pub(crate) trait PackEncryption: Send + Sync {
    /// Returns the ID and the recipient of the key for new packs.
    fn recipient(&self) -> (String, Recipient);

    /// Returns the identities of a key, or none if it is unknown.
    fn identities(&self, key: &str) -> Vec<Identity>;

    /// Returns the storage that may hold blocks from before the backend was encrypted.
    fn unencrypted_blocks(&self) -> Option<&dyn Backend>;

    /// Reports that every block is in a pack that is encrypted with `key`.
    async fn blocks_converted(&self, key: &str) -> Result<(), BackendError>;
}

/// The encoding of new packs. The default is none.
#[derive(Clone, Default)]
pub(crate) struct Encoding {
    pub compress: bool,
    pub encryption: Option<Arc<dyn PackEncryption>>,
}

impl Encoding {
    pub fn is_plain(&self) -> bool {
        !self.compress && self.encryption.is_none()
    }

    /// Returns a test for the packs that must be rewritten with the current key.
    pub fn outdated(&self) -> impl Fn(&str) -> bool + use<> {
        let current_key = self.encryption.as_ref().map(|encryption| encryption.recipient());
        let current_id = current_key.map(|(key_id, _)| key_id);
        move |pack| current_id.is_some() && key_of(pack) != current_id.as_deref()
    }

    /// Encodes and names a CAR pack of distinct blocks.
    pub(in crate::layout::pack) fn seal(
        &self,
        backend: Uuid,
        created: Timestamp,
        contents: &Contents<'_>,
    ) -> Result<NamedPack> {
        let outline = car::outline(backend, Uuid::new_v4(), created.seconds, &contents.rows)?;
        // Enough for incompressible data with its padding, so that the buffer is never moved.
        let len = outline.label.end as usize + outline.index.len();
        let mut bytes = Buffer::aligned(len + len / 32 + 4 * PADDING_STEP);

        let key = self.encryption.as_ref().map(|encryption| encryption.recipient());
        if let Some((_, recipient)) = &key {
            self.encrypt(&outline, contents, recipient, &mut bytes).map_err(damaged)?;
        } else {
            let table_copy =
                frames::encode(&outline, contents, self.compress, &mut bytes).map_err(damaged)?;
            bytes.extend(table_copy.unwrap_or_default());
        }

        let key_id = key.as_ref().map(|(id, _)| id.as_str());
        let name = encoded_name(created, key_id, &bytes);
        Ok(NamedPack { name, sealed: Sealed { bytes: bytes.freeze(), label: outline.label } })
    }

    /// Appends the age file of a pack to `out`.
    fn encrypt(
        &self,
        outline: &car::Outline,
        contents: &Contents<'_>,
        recipient: &Recipient,
        out: &mut Vec<u8>,
    ) -> io::Result<()> {
        NewFile::new(recipient)?.write_with(out, |file, out| {
            let start = out.len();
            let Some(mut trailer) = frames::encode(outline, contents, self.compress, out)? else {
                frames::pad(out, start, PADDING_STEP);
                return Ok(());
            };

            // A pack with a copy of its frame table also ends with a copy of the age header, so
            // that it can be opened if its start is damaged. The zeros reserve the space for that.
            frames::append_zeros(&mut trailer, file.header_len());
            frames::pad_before(out, start, PADDING_STEP, &trailer);
            file.copy_header_into(&mut out[start..])
        })
    }
}
