//! Signs the requests that change a data set of Filecoin Warm Storage.
//!
//! The provider sends the transactions that change a data set, but the contract accepts them only
//! with a signature by the wallet, or by a *session key* that the wallet has authorized. This
//! module signs each request as an EIP-712 message (Ethereum's format for typed data), and encodes
//! it as the `extraData` that the provider passes to the contract.

use alloy_primitives::{Address, B256, Bytes, U256, keccak256};
use alloy_sol_types::{Eip712Domain, SolStruct, SolValue, eip712_domain};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{Cid, Secret};
use k256::ecdsa::SigningKey;

use super::settings::AUTH_HELP;

/// Ethereum adds this to the recovery ID in the last byte of a signature.
const RECOVERY_ID_OFFSET: u8 = 27;

/// The Solidity declarations of the signed messages.
mod message {
    alloy_sol_types::sol! {
        struct MetadataEntry { string key; string value; }
        struct Cid { bytes data; }
        struct PieceMetadata { uint256 pieceIndex; MetadataEntry[] metadata; }
        struct CreateDataSet { uint256 clientDataSetId; address payee; MetadataEntry[] metadata; }
        struct AddPieces { uint256 clientDataSetId; uint256 nonce; Cid[] pieceData; PieceMetadata[] pieceMetadata; }
        struct SchedulePieceRemovals { uint256 clientDataSetId; uint256[] pieceIds; }
    }
}

/// An operation for which the wallet authorizes a session key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    CreateDataSet,
    AddPieces,
    SchedulePieceRemovals,
}

impl Permission {
    /// Returns the permission's ID in the session key registry: the hash of its message type.
    pub fn id(self) -> B256 {
        let message_type = match self {
            Self::CreateDataSet => message::CreateDataSet::eip712_encode_type(),
            Self::AddPieces => message::AddPieces::eip712_encode_type(),
            Self::SchedulePieceRemovals => message::SchedulePieceRemovals::eip712_encode_type(),
        };
        keccak256(message_type.as_bytes())
    }
}

/// The chain, contract and data set for which a signature is valid.
pub(super) struct Scope {
    domain: Eip712Domain,
    client_data_set_id: U256,
}

impl Scope {
    pub fn new(chain_id: u64, service: Address, client_data_set_id: U256) -> Self {
        let domain = eip712_domain! {
            name: "FilecoinWarmStorageService",
            version: "1",
            chain_id: chain_id,
            verifying_contract: service,
        };
        Self { domain, client_data_set_id }
    }
}

/// A private key that signs requests for the wallet, with the key's address.
#[derive(Clone)]
pub(super) struct Signer {
    key: SigningKey,
    pub address: Address,
}

impl Signer {
    /// Parses a private key. The error never contains it.
    pub fn new(secret: &Secret) -> Result<Self> {
        let bytes = secret.expose().trim().parse::<B256>().ok();
        let key = bytes.and_then(|bytes| SigningKey::from_slice(bytes.as_slice()).ok());
        let key = key.ok_or_else(|| usage(format!("it must be {AUTH_HELP}")))?;
        let compress = false;
        let point = key.verifying_key().to_sec1_point(compress);
        // The first byte of the encoded point is a format tag, and not part of the key.
        Ok(Self { address: Address::from_raw_public_key(&point.as_bytes()[1..]), key })
    }

    /// Returns the signature of `message` in Ethereum's format: `r`, `s` and one recovery byte.
    fn sign(&self, scope: &Scope, message: &impl SolStruct) -> Bytes {
        let hash = message.eip712_signing_hash(&scope.domain);
        let (signature, recovery) = self.key.sign_prehash_recoverable(hash.as_slice());
        [&signature.to_bytes()[..], &[RECOVERY_ID_OFFSET + recovery.to_byte()]].concat().into()
    }

    /// Returns the `extraData` that authorizes a new data set. `addition` is the result of
    /// [`Self::sign_addition`] for its first piece.
    pub fn sign_creation(
        &self,
        scope: &Scope,
        payer: Address,
        payee: Address,
        addition: Bytes,
    ) -> Bytes {
        let message = message::CreateDataSet {
            clientDataSetId: scope.client_data_set_id,
            payee,
            metadata: Vec::new(),
        };
        let signature = self.sign(scope, &message);

        let metadata_keys = Vec::<String>::new();
        let metadata_values = Vec::<String>::new();
        let creation = (payer, scope.client_data_set_id, metadata_keys, metadata_values, signature);
        (Bytes::from(creation.abi_encode_params()), addition).abi_encode_params().into()
    }

    /// Returns the `extraData` that authorizes adding `pieces`. The contract accepts each `nonce`
    /// once.
    pub fn sign_addition(&self, scope: &Scope, nonce: U256, pieces: &[Cid]) -> Bytes {
        let metadata =
            |index| message::PieceMetadata { pieceIndex: U256::from(index), metadata: Vec::new() };
        let message = message::AddPieces {
            clientDataSetId: scope.client_data_set_id,
            nonce,
            pieceData: pieces
                .iter()
                .map(|piece| message::Cid { data: piece.to_bytes().into() })
                .collect(),
            pieceMetadata: (0..pieces.len()).map(metadata).collect(),
        };

        let signature = self.sign(scope, &message);

        // The contract expects a list of keys and a list of values for each piece.
        let metadata_keys = vec![Vec::<String>::new(); pieces.len()];
        let metadata_values = metadata_keys.clone();
        (nonce, metadata_keys, metadata_values, signature).abi_encode_params().into()
    }

    /// Returns the `extraData` that authorizes the removal of pieces.
    pub fn sign_removal(&self, scope: &Scope, piece_ids: &[u64]) -> Bytes {
        let message = message::SchedulePieceRemovals {
            clientDataSetId: scope.client_data_set_id,
            pieceIds: piece_ids.iter().map(|id| U256::from(*id)).collect(),
        };
        (self.sign(scope, &message),).abi_encode_params().into()
    }
}

#[cfg(test)]
mod tests {
    use alloy_primitives::{address, b256};

    use super::*;

    /// The expected value comes from `@filoz/synapse-core` 0.5.2.
    #[test]
    fn extra_data_matches_the_reference_client() {
        let signer = Signer::new(&Secret::new(format!("0x{:064x}", 1))).unwrap();
        assert_eq!(signer.address, address!("0x7E5F4552091A69125d5DfCb7b8C2659029395Bdf"));
        let service = address!("0x02925630df557F957f70E112bA06e50965417CA0");
        let piece = "bafkzcibccaczkwakmxi5yn4p4xwck5asr7qyawoizfdhjtakqqrg2tivrdlb2ny";
        let scope = Scope::new(314_159, service, U256::from(1));
        let data = signer.sign_addition(&scope, U256::from(2), &[piece.parse().unwrap()]);
        let hash = b256!("0x0ecd40c7b8bf3d3a8bdf28ef4a45af448175c0be7f5f8aa308d7bb63fd8f78cc");
        assert_eq!((data.len(), keccak256(&data)), (448, hash));
    }
}
