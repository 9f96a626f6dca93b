//! Reads the contracts of Filecoin Warm Storage through a node's Ethereum JSON-RPC API.
//!
//! The blockchain is the authority on which pieces a data set holds, whether its provider proves
//! that it has them, and who may sign for the wallet. Time on the chain is counted in *epochs* of
//! 30 seconds. Contracts are only queried here, with `eth_call`. The provider sends the
//! transactions that change them.

use alloy_primitives::{Address as Account, Bytes, U256, address};
use alloy_sol_types::SolCall;
use cairnfs_base::runtime::progress::restart_deadline;
use cairnfs_base::types::Cid;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use super::signer::Permission;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::address::{Address, Scheme};
use crate::http::client::printable_excerpt;
use crate::http::error::{self, ErrorHints};
use crate::http::rpc::Rpc;

/// The main network and the Calibration test network.
const NETWORKS: [Network; 2] = [
    Network { chain_id: 314, service: address!("0x8408502033C418E1bbC97cE9ac48E5528F371A9f") },
    Network { chain_id: 314_159, service: address!("0x02925630df557F957f70E112bA06e50965417CA0") },
];
pub(super) const EPOCHS_PER_DAY: u64 = 2880;
/// Pieces per call of a listing.
const PIECES_PER_PAGE: u64 = 500;
/// A listing that continues beyond this many pieces is rejected.
const PIECES_MAX: usize = 1_100_000;
/// Maximum size of a response, in bytes.
const RESPONSE_MAX: usize = 8 << 20;
/// The number of data sets that are queried at a time while searching for one.
const CONCURRENCY: usize = 8;

pub(super) static SCHEME: Scheme = Scheme {
    plain: "http",
    tls: "https",
    port: 80,
    root: "/",
    usage: "write rpc=https://HOST/rpc/v1",
    id: "rpc",
    hints: &HINTS,
    key_header: None,
};

static HINTS: ErrorHints = ErrorHints {
    server: "a Filecoin node",
    message: error::of_message,
    response: |location, status, retry_after_ms, _body| {
        error::of_status(&HINTS, location, status, retry_after_ms)
    },
    refused: "nothing is listening: check rpc=",
    denied: "the node rejected the request: check rpc_auth=",
    other: "this is not a JSON-RPC API: check the path in rpc=",
    redirected: "unexpected redirect: set rpc= to the final address",
    long: "the request is too large",
    bad_gateway: "the proxy cannot reach the node",
};

/// The Solidity declarations of the contract functions that are called.
mod abi {
    alloy_sol_types::sol! {
        struct Piece { bytes data; }
        struct DataSetInfo {
            uint256 pdpRailId;
            uint256 cacheMissRailId;
            uint256 cdnRailId;
            address payer;
            address payee;
            address serviceProvider;
            uint256 commissionBps;
            uint256 clientDataSetId;
            uint256 pdpEndEpoch;
        }

        function viewContractAddress() returns (address);
        function pdpVerifierAddress() returns (address);
        function paymentsContractAddress() returns (address);
        function usdfcTokenAddress() returns (address);
        function sessionKeyRegistry() returns (address);

        function clientDataSets(address payer) returns (uint256[]);
        function getDataSet(uint256 id) returns (DataSetInfo);

        function dataSetLive(uint256 id) returns (bool);
        function getDataSetLastProvenEpoch(uint256 id) returns (uint256);
        function getScheduledRemovals(uint256 id) returns (uint256[]);
        function getActivePiecesByCursor(uint256 id, uint256 start, uint256 limit)
            returns (Piece[] pieces, uint256[] ids, bool hasMore);

        function getAccountInfoIfSettled(address token, address owner)
            returns (uint256 fundedUntilEpoch, uint256 funds, uint256 available, uint256 rate);
        function authorizationExpiry(address user, address signer, bytes32 permission) returns (uint256);
    }
}

/// A Filecoin network on which Warm Storage is deployed.
struct Network {
    chain_id: u64,
    /// The address of the service contract.
    service: Account,
}

/// A piece that the chain lists as part of a data set.
#[derive(Clone, Copy)]
pub(super) struct ActivePiece {
    /// The piece's ID within the data set, which rises with each piece that is added.
    pub id: u64,
    pub cid: Cid,
}

/// The addresses of a network's contracts. Only that of the service contract is fixed. The others
/// can change with an upgrade, so they are read from the chain.
pub(super) struct Contracts {
    pub chain_id: u64,
    pub service: Account,
    /// Reports the data sets of a wallet.
    view: Account,
    /// Reports the pieces and the proofs of a data set.
    verifier: Account,
    /// Holds the wallet's deposit.
    payments: Account,
    /// The token in which storage is paid for (USDFC).
    token: Account,
    /// Records which keys may sign for a wallet.
    session_keys: Account,
}

/// A read-only client for the contracts, through one Filecoin node.
pub(super) struct Chain {
    rpc: Rpc,
    path: String,
    contracts: OnceCell<Contracts>,
}

fn saturating_u64(value: U256) -> u64 {
    value.saturating_to()
}

impl Chain {
    pub fn new(server: &Address, path: String) -> Result<Self> {
        let rpc = Rpc::new(server)?.with_timeout(super::provider::REQUEST_TIMEOUT);
        Ok(Self { rpc, path, contracts: OnceCell::new() })
    }

    fn invalid_response(&self, subject: &str) -> BackendError {
        BackendError::new(
            ErrorKind::Other,
            format!("{} sent an invalid {subject}", self.rpc.location()),
        )
    }

    /// Makes a JSON-RPC call whose result is a string.
    async fn request(&self, method: &str, params: Value) -> Result<String> {
        #[derive(Deserialize)]
        struct Response {
            result: Option<String>,
            #[serde(default)]
            error: Value,
        }

        let request = json!({ "jsonrpc": "2.0", "id": 1, "method": method, "params": params });
        // Reload the token if the node has rejected it.
        self.rpc.renew().await?;
        let response = self.rpc.post_json(&self.path, &request).await?;
        let Response { result, error } = response.json_of(RESPONSE_MAX).await?;
        result.ok_or_else(|| {
            let cause = printable_excerpt(error["message"].as_str().unwrap_or("no result"));
            BackendError::new(
                ErrorKind::Other,
                format!("{method} at {}: {cause}", self.rpc.location()),
            )
        })
    }

    /// Calls a method without parameters whose result is a hexadecimal number.
    async fn request_number(&self, method: &str) -> Result<u64> {
        let text = self.request(method, json!([])).await?;
        u64::from_str_radix(text.trim_start_matches("0x"), 16)
            .map_err(|_| self.invalid_response("number"))
    }

    /// Calls a contract's function on the latest state, without a transaction.
    async fn call<C: SolCall>(&self, contract: Account, call: C) -> Result<C::Return> {
        let data = Bytes::from(call.abi_encode()).to_string();
        let params = json!([{ "to": contract.to_string(), "data": data }, "latest"]);
        let result = Box::pin(self.request("eth_call", params)).await?.parse::<Bytes>().ok();
        let decoded = result.and_then(|result| C::abi_decode_returns(&result).ok());
        decoded.ok_or_else(|| self.invalid_response(&format!("result of {}", C::SIGNATURE)))
    }

    /// Returns the addresses of the contracts, which are read from the chain on first use.
    pub async fn contracts(&self) -> Result<&Contracts> {
        Box::pin(self.contracts.get_or_try_init(|| self.read_contracts())).await
    }

    async fn read_contracts(&self) -> Result<Contracts> {
        let chain_id = self.request_number("eth_chainId").await?;
        let Some(network) = NETWORKS.iter().find(|network| network.chain_id == chain_id) else {
            let message = format!(
                "{} serves chain {chain_id}, which is neither Filecoin (314) nor its \
                 Calibration network (314159): correct rpc=",
                self.rpc.location()
            );
            return Err(BackendError::new(ErrorKind::Invalid, message));
        };

        let service = network.service;
        let (view, verifier, payments, token, session_keys) = tokio::try_join!(
            self.call(service, abi::viewContractAddressCall {}),
            self.call(service, abi::pdpVerifierAddressCall {}),
            self.call(service, abi::paymentsContractAddressCall {}),
            self.call(service, abi::usdfcTokenAddressCall {}),
            self.call(service, abi::sessionKeyRegistryCall {}),
        )?;
        Ok(Contracts { chain_id, service, view, verifier, payments, token, session_keys })
    }

    /// Returns the current epoch.
    pub async fn epoch(&self) -> Result<u64> {
        self.request_number("eth_blockNumber").await
    }

    /// Returns the ID of the wallet's data set for which the client chose the ID `client_id`.
    pub async fn find_data_set(&self, payer: Account, client_id: U256) -> Result<Option<u64>> {
        let view = self.contracts().await?.view;
        let ids = self.call(view, abi::clientDataSetsCall { payer }).await?;
        let read = |id| async move {
            let info = self.call(view, abi::getDataSetCall { id }).await?;
            Ok::<_, BackendError>((info.clientDataSetId == client_id).then(|| saturating_u64(id)))
        };

        let reads: Vec<_> = ids.into_iter().rev().map(read).collect();
        let mut matches = stream::iter(reads).buffered(CONCURRENCY);
        while let Some(id) = matches.try_next().await? {
            if id.is_some() {
                return Ok(id);
            }
        }
        Ok(None)
    }

    /// Returns the epoch at which the service for a data set ends, if it has been terminated.
    pub async fn end_epoch(&self, data_set: u64) -> Result<Option<u64>> {
        let call = abi::getDataSetCall { id: U256::from(data_set) };
        let info = self.call(self.contracts().await?.view, call).await?;
        let end = saturating_u64(info.pdpEndEpoch);
        Ok((end > 0).then_some(end))
    }

    pub async fn is_live(&self, data_set: u64) -> Result<bool> {
        let call = abi::dataSetLiveCall { id: U256::from(data_set) };
        self.call(self.contracts().await?.verifier, call).await
    }

    /// Returns the epoch of the last proof, or 0 before the first proving period.
    pub async fn last_proven_epoch(&self, data_set: u64) -> Result<u64> {
        let call = abi::getDataSetLastProvenEpochCall { id: U256::from(data_set) };
        self.call(self.contracts().await?.verifier, call).await.map(saturating_u64)
    }

    /// Returns the IDs of the pieces that are due to be removed. They are still listed as active
    /// until the next proving period.
    pub async fn scheduled_removals(&self, data_set: u64) -> Result<Vec<u64>> {
        let call = abi::getScheduledRemovalsCall { id: U256::from(data_set) };
        let ids = self.call(self.contracts().await?.verifier, call).await?;
        Ok(ids.into_iter().map(saturating_u64).collect())
    }

    /// Returns the active pieces whose ID is at least `start`, in order.
    pub async fn pieces(&self, data_set: u64, mut start: u64) -> Result<Vec<ActivePiece>> {
        let verifier = self.contracts().await?.verifier;
        let mut pieces = Vec::new();
        loop {
            let id = U256::from(data_set);
            let limit = U256::from(PIECES_PER_PAGE);
            let call = abi::getActivePiecesByCursorCall { id, start: U256::from(start), limit };
            let page = self.call(verifier, call).await?;
            // Each page is progress, so that listing a large data set does not time out.
            restart_deadline(tokio::time::Instant::now());

            let is_last = !page.hasMore;
            let has_mismatched_ids = page.ids.len() != page.pieces.len();
            let makes_no_progress = !is_last && page.ids.is_empty();
            if has_mismatched_ids || makes_no_progress || pieces.len() > PIECES_MAX {
                return Err(self.invalid_response("list of pieces"));
            }

            for (id, piece) in page.ids.into_iter().map(saturating_u64).zip(page.pieces) {
                match Cid::try_from(&piece.data[..]) {
                    Ok(cid) if id >= start => pieces.push(ActivePiece { id, cid }),
                    _ => return Err(self.invalid_response("piece")),
                }
                start = id.saturating_add(1);
            }

            if is_last {
                return Ok(pieces);
            }
        }
    }

    /// Returns the epoch until which the wallet's deposit covers its payments and their reserve.
    pub async fn funded_until(&self, owner: Account) -> Result<u64> {
        let Contracts { payments, token, .. } = *self.contracts().await?;
        let info = self.call(payments, abi::getAccountInfoIfSettledCall { token, owner }).await?;
        Ok(saturating_u64(info.fundedUntilEpoch))
    }

    /// Returns the Unix time until which `signer` may sign for `user`, or 0.
    pub async fn authorized_until(
        &self,
        user: Account,
        signer: Account,
        permission: Permission,
    ) -> Result<u64> {
        let call = abi::authorizationExpiryCall { user, signer, permission: permission.id() };
        self.call(self.contracts().await?.session_keys, call).await.map(saturating_u64)
    }
}
