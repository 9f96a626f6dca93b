//! The experimental Filecoin kind: a data set of Filecoin Warm Storage, with a provider that serves
//! Curio's PDP API.
//!
//! The data set is used as an object store. Each object is one piece, whose header holds its key
//! (`piece`). The chain decides what is stored (`catalog`): an object exists from the moment its
//! piece is active in a live data set until its removal is scheduled, and the newest piece of a key
//! wins. The provider sends the transactions, which Cairn authorizes by signature (`signer`).

mod batch;
mod catalog;
mod chain;
mod data_set;
pub(crate) mod descriptor;
mod health;
mod piece;
mod provider;
mod settings;
mod signer;
