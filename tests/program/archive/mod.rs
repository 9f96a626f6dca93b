//! CAR export and import, and interoperability with other IPFS tools.

mod export_import;
mod ipfs_car;
mod kubo_interop;
mod limits;
mod unixfs_attributes;
