//! Encodes blocks and names as IPFS pins.
//!
//! A *pin* keeps an IPFS node such as Kubo from deleting a block. A *folder* is the namespace that
//! separates the volumes which share a node.
//!
//! A block is never pinned under its own CID. Kubo keeps one pin per CID, so Cairn and a user who
//! pins the same content could remove each other's pin. Instead, Cairn pins a *holder*: a tiny
//! dag-pb node that links to the block and identifies its folder. The holder is inlined in its CID
//! (identity multihash), so it needs no storage or lookup, and can be derived from the block's CID
//! and length:
//!
//! ```text
//! 12 LL                     PBLink
//!   0a 24 01 55 12 20 H..32   the block's CID with the raw codec: Kubo's blockstore and GC use
//!                             only the multihash, and a raw block has no links to follow
//!   12 00                     empty name
//!   18 N..                    block length (varint)
//! 0a 0e "cairn" C F..8      PBNode.Data: the codec of the block's own CID (0: CIDv0) and
//!                             the folder (8 bytes of the sha2-256 of its name)
//! ```
//!
//! A batch of blocks shares one holder. It links to the batch's *inventory*, a dag-cbor node that
//! lists the blocks, and stores the block count in place of the length.
//!
//! A name is stored as a direct (non-recursive) pin named `cairn:FOLDER:NAME`. That pins an inlined
//! dag-cbor list `[F..8, number, CID]`, where F is 8 bytes of the sha2-256 of the pin's name. If a
//! name has several pins, the highest number wins. The pin is direct so that its target need not
//! exist, and so that names can be listed without the block pins.

use ::cid::multibase::Base;
use cairnfs_base::types::cid::{self, Cid};
use cairnfs_base::types::hash::OTHER_256_BIT_CODES;
use ipld_core::ipld::Ipld;
use multihash::Multihash;
use unsigned_varint::{decode, encode};

use crate::error::{BackendError, ErrorKind};

/// Identifies a holder as Cairn's.
const MAGIC: &[u8; 5] = b"cairn";
/// Prefix of every pin name.
const PIN_NAME_PREFIX: &str = "cairn";

/// The length of the tag that identifies a folder or a name.
const TAG_BYTES: usize = 8;

// The protobuf encoding of a holder, as shown in the module documentation.
const NODE_LINK_FIELD: u8 = 0x12;
const NODE_DATA_FIELD: u8 = 0x0a;
const LINK_CID_FIELD: u8 = 0x0a;
/// The link's empty name, and the key of the field that holds the length.
const EMPTY_NAME_AND_LENGTH_FIELD: [u8; 3] = [0x12, 0, 0x18];
/// A field's key and its length take one byte each.
const FIELD_HEADER_BYTES: usize = 2;
/// The node's data consists of [`MAGIC`], the codec and the folder's tag.
const DATA_HEADER: [u8; 2] = [NODE_DATA_FIELD, (MAGIC.len() + 1 + TAG_BYTES) as u8];

/// Builds and recognises the holders that belong to one folder.
#[derive(Debug, Clone)]
pub(crate) struct Holders {
    /// Identifies the folder in each holder.
    tag: [u8; TAG_BYTES],
    /// Prefix of this folder's pin names.
    prefix: String,
    /// Codec of the holders for names.
    codec: u64,
}

/// A pin that stores a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamePin {
    /// The name, without the folder prefix.
    pub name: String,
    /// Version number. If a name has several pins, the highest wins.
    pub number: u64,
    /// The CID that the name points to.
    pub target: Cid,
    /// The pinned CID.
    pub holder: Cid,
}

/// The variable parts of a holder node.
struct HolderFields {
    /// The CID that the holder links to.
    link: Cid,
    /// The length of a block, or the block count of an inventory.
    len: u64,
    /// The codec of the original CID, as [`codec_of`] encodes it.
    codec: u8,
}

/// Returns the first 8 bytes of the sha2-256 of `text`.
fn tag(text: &str) -> [u8; TAG_BYTES] {
    let hash = cid::sha256(text.as_bytes());
    let mut tag = [0; TAG_BYTES];
    tag.copy_from_slice(&hash[..TAG_BYTES]);
    tag
}

/// Returns a CID that contains `bytes`, or `None` if they are too long.
fn inline_cid(codec: u64, bytes: &[u8]) -> Option<Cid> {
    Some(Cid::new_v1(codec, Multihash::wrap(cid::IDENTITY, bytes).ok()?))
}

/// Returns a CID with the same multihash and a different codec.
fn with_codec(id: &Cid, codec: u64) -> Cid {
    Cid::new_v1(codec, *id.hash())
}

/// Returns the raw-codec CID under which a block is requested from Kubo.
pub(crate) fn raw(id: &Cid) -> Cid {
    with_codec(id, cid::RAW)
}

/// Returns an alias of the block's CID that is never pinned. `block/rm` checks only the given CID
/// for pins.
pub(crate) fn unpinned(id: &Cid) -> Cid {
    with_codec(id, cid::DAG_CBOR)
}

/// Encodes the codec of a block's CID as one byte, with 0 for `CIDv0`.
pub(crate) fn codec_of(id: &Cid) -> Option<u8> {
    match id.version() {
        ::cid::Version::V0 => Some(0),
        ::cid::Version::V1 => u8::try_from(id.codec()).ok(),
    }
}

/// Rebuilds a block's CID from a link to it and the byte from [`codec_of`].
pub(crate) fn cid_of(codec: u8, link: &Cid) -> Option<Cid> {
    match codec {
        0 => Cid::new_v0(*link.hash()).ok(),
        codec => Some(with_codec(link, codec.into())),
    }
}

/// Returns whether a CID has a 256-bit digest. A longer one does not fit into a holder.
pub(crate) fn has_supported_hash(id: &Cid) -> bool {
    let code = id.hash().code();
    id.hash().size() == 32 && (code == cid::SHA2_256 || OTHER_256_BIT_CODES.contains(&code))
}

impl Holders {
    /// Creates the namespace for a folder on a Kubo node.
    pub fn new(folder: &str) -> Self {
        Self {
            tag: tag(folder),
            prefix: format!("{PIN_NAME_PREFIX}:{folder}:"),
            codec: cid::DAG_CBOR,
        }
    }

    /// Creates the namespace for a folder on an IPFS Cluster.
    ///
    /// Folder names cannot contain a colon, so it cannot collide with a folder on the cluster's
    /// Kubo nodes. The REST API only pins recursively, so holders for names use the raw codec.
    pub fn at_cluster(folder: &str) -> Self {
        Self { codec: cid::RAW, ..Self::new(&format!("cluster:{folder}")) }
    }

    /// Creates the namespace for a folder on a pinning service. It is encoded as for a cluster, but
    /// is distinct.
    pub fn at_service(folder: &str) -> Self {
        Self { codec: cid::RAW, ..Self::new(&format!("service:{folder}")) }
    }

    /// Creates a distinct namespace for a folder on an account that stores bundles.
    pub fn at_account(folder: &str) -> Self {
        Self { codec: cid::RAW, ..Self::new(&format!("account:{folder}")) }
    }

    /// Returns the holder for a block of `len` bytes.
    ///
    /// # Errors
    /// `Invalid` if the CID uses a hash function or codec that Cairn's blocks never use.
    pub fn of(&self, id: &Cid, len: u64) -> Result<Cid, BackendError> {
        let invalid = || {
            let message = format!(
                "{id} has an unsupported hash function or codec; IPFS backends need a 256-bit digest"
            );
            BackendError::new(ErrorKind::Invalid, message)
        };
        let codec = codec_of(id).ok_or_else(invalid)?;
        self.encode_node(&raw(id), len, codec).ok_or_else(invalid)
    }

    /// Returns the holder for an inventory of `count` blocks, or `None` if `id` cannot be an
    /// inventory's CID.
    pub fn of_inventory(&self, id: &Cid, count: u64) -> Option<Cid> {
        if id.codec() != cid::DAG_CBOR || id.hash().code() != cid::SHA2_256 {
            return None;
        }
        self.encode_node(id, count, cid::DAG_CBOR as u8)
    }

    /// Returns the holder that pins the whole DAG under `root`.
    pub fn of_tree(&self, root: &Cid) -> Option<Cid> {
        if ![cid::RAW, cid::DAG_PB].contains(&root.codec()) {
            return None;
        }
        self.encode_node(&with_codec(root, root.codec()), 0, codec_of(root)?)
    }

    /// Returns the root of the DAG that `holder` pins.
    pub fn tree_of(&self, holder: &Cid) -> Option<Cid> {
        let fields =
            self.decode_node(cid::DAG_PB, holder).or_else(|| self.decode_node(cid::RAW, holder))?;
        cid_of(fields.codec, &fields.link)
    }

    /// Encodes a holder as the module documentation shows. Returns `None` for an unsupported hash.
    fn encode_node(&self, link: &Cid, len: u64, codec: u8) -> Option<Cid> {
        if !has_supported_hash(link) {
            return None;
        }

        let link = link.to_bytes();
        let mut buffer = encode::u64_buffer();
        let len = encode::u64(len, &mut buffer);
        let link_message_len =
            FIELD_HEADER_BYTES + link.len() + EMPTY_NAME_AND_LENGTH_FIELD.len() + len.len();

        let mut node =
            vec![NODE_LINK_FIELD, link_message_len as u8, LINK_CID_FIELD, link.len() as u8];
        node.extend_from_slice(&link);
        node.extend_from_slice(&EMPTY_NAME_AND_LENGTH_FIELD);
        node.extend_from_slice(len);

        node.extend_from_slice(&DATA_HEADER);
        node.extend_from_slice(MAGIC);
        node.push(codec);
        node.extend_from_slice(&self.tag);
        inline_cid(cid::DAG_PB, &node)
    }

    /// Decodes `holder`, if it belongs to this folder and its link has `link_codec`.
    fn decode_node(&self, link_codec: u64, holder: &Cid) -> Option<HolderFields> {
        // Skip the headers of the link and of its CID.
        let mut rest = holder.hash().digest().get(2 * FIELD_HEADER_BYTES..)?;
        let link = Cid::read_bytes(&mut rest).ok().filter(|link| link.codec() == link_codec)?;
        let (len, rest) = decode::u64(rest.strip_prefix(&EMPTY_NAME_AND_LENGTH_FIELD)?).ok()?;
        let codec = *rest.strip_prefix(&DATA_HEADER)?.strip_prefix(MAGIC)?.first()?;

        // Accept only the exact encoding that `encode_node` produces.
        if self.encode_node(&link, len, codec)? != *holder {
            return None;
        }
        Some(HolderFields { link, len, codec })
    }

    /// Returns the CID and length of the block that `holder` pins, or `None` for a foreign pin.
    pub fn block_of(&self, holder: &Cid) -> Option<(Cid, u64)> {
        let HolderFields { link, len, codec } = self.decode_node(cid::RAW, holder)?;
        Some((cid_of(codec, &link)?, len))
    }

    /// Returns the CID of the inventory that `holder` pins, if it belongs to this folder.
    pub fn inventory_of(&self, holder: &Cid) -> Option<Cid> {
        let HolderFields { link, codec, .. } = self.decode_node(cid::DAG_CBOR, holder)?;
        (u64::from(codec) == cid::DAG_CBOR).then_some(link)
    }

    /// Returns the pin name for blocks, on services where block pins are named too.
    pub fn block_name(&self) -> &str {
        self.prefix.trim_end_matches(':')
    }

    /// Returns the pin name for a name or name prefix.
    pub fn pin_name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Returns the holder for version `number` of a name.
    ///
    /// # Errors
    /// `Invalid` if `target` is too long to be inlined.
    pub fn of_name(&self, name: &str, number: u64, target: &Cid) -> Result<Cid, BackendError> {
        let invalid = || {
            let message = format!("{target} is too long to be the target of a name");
            BackendError::new(ErrorKind::Invalid, message)
        };
        let tag = tag(&self.pin_name(name)).to_vec();
        let list = [Ipld::Bytes(tag), Ipld::Integer(number.into()), Ipld::Link(*target)];
        let bytes = serde_ipld_dagcbor::to_vec(&Ipld::List(list.to_vec()));
        inline_cid(self.codec, &bytes.map_err(|_| invalid())?).ok_or_else(invalid)
    }

    /// Decodes a pin as a name in this folder. Returns `None` for a foreign pin.
    pub fn name_of(&self, pin_name: &str, holder: &Cid) -> Option<NamePin> {
        let name = pin_name.strip_prefix(&self.prefix)?;
        if holder.codec() != self.codec || holder.hash().code() != cid::IDENTITY {
            return None;
        }

        let Ok(Ipld::List(list)) = serde_ipld_dagcbor::from_slice(holder.hash().digest()) else {
            return None;
        };
        let [Ipld::Bytes(name_tag), Ipld::Integer(number), Ipld::Link(target)] = list.as_slice()
        else {
            return None;
        };
        if *name_tag != tag(pin_name) {
            return None;
        }

        let number = u64::try_from(*number).ok()?;
        let target = *target;
        Some(NamePin { name: name.to_owned(), number, target, holder: *holder })
    }
}

/// Returns the sort key of a CID in IPFS Cluster's pin index: its bytes in base32.
pub(crate) fn cluster_key(id: &Cid) -> Vec<u8> {
    Base::Base32Upper.encode(id.to_bytes()).into_bytes()
}

/// Returns the sort key of a CID in Kubo's pin index: its bytes in base64url. Ordered datastores
/// list pins in this order.
pub(crate) fn index_key(id: &Cid) -> Vec<u8> {
    Base::Base64Url.encode(id.to_bytes()).into_bytes()
}

#[cfg(test)]
mod tests {
    use cairnfs_base::content::parse_node;

    use super::*;

    #[test]
    fn holder_identifies_block_and_folder() {
        let here = Holders::new("photos");
        let there = Holders::at_cluster("photos");
        let digest = cid::sha256(b"x");
        for id in [cid::v0(&digest), cid::v1(cid::RAW, &digest), cid::v1(cid::DAG_PB, &digest)] {
            for len in [0, 1, 127, 128, 1 << 20, 2 << 20] {
                let holder = here.of(&id, len).unwrap();
                assert_eq!(here.block_of(&holder), Some((id, len)));
                assert_eq!(there.block_of(&holder), None);
                assert_ne!(there.of(&id, len).unwrap(), holder);
                assert!(
                    holder.hash().digest().len() <= 64,
                    "the digest fits Kubo's 128-byte limit"
                );
                // Pins are requested by string, so the CID must round-trip.
                assert_eq!(holder.to_string().parse::<Cid>().unwrap(), holder);
            }
            assert_eq!(here.block_of(&id), None);
        }

        let other =
            Cid::new_v1(cid::RAW, Multihash::wrap(0x13, &[digest, digest].concat()).unwrap());
        assert_eq!(here.of(&other, 1).unwrap_err().kind, ErrorKind::Invalid);
    }

    #[test]
    fn holder_links_only_to_its_block() {
        let id = cid::of_dag_pb(b"x");
        let holder = Holders::new("").of(&id, 300).unwrap();
        let bytes = holder.hash().digest();
        assert_eq!(&bytes[..4], &[0x12, 43, 0x0a, 36]);
        assert_eq!(&bytes[4..40], raw(&id).to_bytes().as_slice());
        assert_eq!(&bytes[40..45], &[0x12, 0, 0x18, 0xac, 0x02]);
        assert_eq!(&bytes[45..53], b"\x0a\x0ecairn\x70");
        // A holder is not valid UnixFS, so it cannot be mistaken for a file.
        assert!(parse_node(&holder, &bytes.to_vec().into()).is_err());
    }

    #[test]
    fn name_round_trips_through_pin() {
        let holders = Holders::new("photos");
        let raw = Holders::at_cluster("photos");
        let name = "volumes/x/manifest-00000000000000000012";
        for target in [cid::of_raw(b"1"), cid::v0(&cid::sha256(b"2"))] {
            for number in [1, u64::MAX] {
                let holder = holders.of_name(name, number, &target).unwrap();
                let pin = holders.pin_name(name);
                assert_eq!(pin, format!("cairn:photos:{name}"));

                let read = holders.name_of(&pin, &holder).unwrap();
                assert_eq!((read.name.as_str(), read.number, read.target), (name, number, target));
                assert!(Holders::new("").name_of(&pin, &holder).is_none());

                let pin = raw.pin_name(name);
                assert!(holders.name_of(&pin, &holder).is_none());

                let holder = raw.of_name(name, number, &target).unwrap();
                assert_eq!(holder.codec(), cid::RAW);
                assert_eq!(raw.name_of(&pin, &holder).unwrap().target, target);
                assert_eq!(
                    (pin.len(), raw.block_name()),
                    (20 + 1 + name.len(), "cairn:cluster:photos")
                );
                assert!(holders.name_of(&holders.pin_name("other"), &holder).is_none());
            }
        }
        assert!(holders.name_of("cairn:photos:x", &cid::of_raw(b"1")).is_none());
    }

    #[test]
    fn keys_of_the_index_are_base64url() {
        let id = Cid::new_v1(cid::RAW, Multihash::wrap(cid::IDENTITY, b"\xff\xfe").unwrap());
        // 01 55 00 02 ff fe
        assert_eq!(index_key(&id), b"AVUAAv_-");
        let id = Cid::new_v1(cid::RAW, Multihash::wrap(cid::IDENTITY, b"").unwrap());
        assert_eq!(index_key(&id), b"AVUAAA");
    }
}
