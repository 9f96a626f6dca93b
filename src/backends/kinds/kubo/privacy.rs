//! Detects whether a Kubo node is private, that is, does not expose its blocks to other machines.
//!
//! By default Kubo serves every block to the IPFS network. The check reads the node's configuration
//! whenever a backend is opened or probed. Its result is kept in a process-wide set, so that code
//! that has only the backend's URL can look it up.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;

use crate::backends::error::BackendError;
use crate::backends::http::rpc::Rpc;

/// Timeout for the check, so that a slow response does not fail the enclosing open or probe.
const DEADLINE: Duration = Duration::from_secs(2);

/// The locations of the open Kubo backends whose last check found the node private.
static PRIVATE_NODES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

fn record(location: &str, is_private: bool) {
    let mut nodes = PRIVATE_NODES.lock();
    if is_private {
        nodes.insert(location.to_owned());
    } else {
        nodes.remove(location);
    }
}

/// Returns whether this process has opened the node at `location` and last found it private.
pub(crate) fn is_known_private(location: &str) -> bool {
    PRIVATE_NODES.lock().contains(location)
}

/// Checks the node and records the result. A node that rejects the query counts as public.
pub(crate) async fn check(rpc: &Rpc) {
    let Ok(result) = tokio::time::timeout(DEADLINE, query_privacy(rpc)).await else {
        tracing::debug!("the privacy check timed out; keeping the previous result");
        return;
    };
    let is_private = result.unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot determine whether the Kubo node is private");
        false
    });
    record(rpc.location(), is_private);
}

/// Returns whether the node is private: its gateway is local, and it either withholds its blocks
/// from other peers or runs offline.
async fn query_privacy(rpc: &Rpc) -> Result<bool, BackendError> {
    let config: Value = rpc.call_json("config/show", &[]).await?;
    if !has_local_gateway(&config) {
        return Ok(false);
    }
    if withholds_blocks(&config) {
        return Ok(true);
    }
    let system: Value = rpc.call_json("diag/sys", &[]).await?;
    Ok(system["net"]["online"] == false)
}

/// Returns whether the node neither serves nor announces blocks. Disabling routing is not enough:
/// the node would still serve any peer that connects.
fn withholds_blocks(config: &Value) -> bool {
    // These are JSON values, so `!= false` also holds for a setting that is absent.
    let bitswap = &config["Bitswap"];
    let serves = bitswap["ServerEnabled"] != false && bitswap["Libp2pEnabled"] != false;
    let announces = config["Provide"]["Enabled"] != false && config["Routing"]["Type"] != "none";
    !serves && !announces && config["Experimental"]["GatewayOverLibp2p"] != true
}

/// Returns whether the node's HTTP gateway, which serves any block by CID, is only reachable
/// locally.
fn has_local_gateway(config: &Value) -> bool {
    let is_local = |address: &Value| {
        let Some(address) = address.as_str() else { return false };
        address.is_empty()
            || ["/ip4/127.", "/ip6/::1/", "/unix/"].iter().any(|start| address.starts_with(start))
    };
    match &config["Addresses"]["Gateway"] {
        Value::Null => true,
        Value::Array(addresses) => addresses.iter().all(is_local),
        address => is_local(address),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn private_node_neither_serves_nor_announces() {
        let bitswap = json!({ "ServerEnabled": false });
        let provide = json!({ "Enabled": false });
        assert!(withholds_blocks(&json!({ "Bitswap": bitswap, "Provide": provide })));
        assert!(!withholds_blocks(&json!({})));
        assert!(!withholds_blocks(&json!({ "Bitswap": bitswap })));
        assert!(!withholds_blocks(&json!({ "Provide": provide, "Routing": { "Type": "none" } })));
    }

    #[test]
    fn externally_bound_gateway_is_not_local() {
        let local = |gateway| has_local_gateway(&json!({ "Addresses": { "Gateway": gateway } }));
        assert!(local(json!("/ip4/127.0.0.1/tcp/8080")) && local(json!([])));
        assert!(!local(json!(["/ip6/::1/tcp/8080", "/ip4/0.0.0.0/tcp/8080"])));
    }
}
