//! The experimental Filecoin kind, which stores objects with a provider of Filecoin Warm Storage.
//!
//! A *storage provider* is paid to keep a *data set*: a collection of immutable pieces, which the
//! blockchain ("the chain") lists. The provider must serve the Proof of Data Possession (PDP) API
//! of Curio, the providers' server software.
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
