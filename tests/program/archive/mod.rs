//! CAR export and import, and interoperability with other IPFS tools.

mod backup;
mod export_import;
mod ipfs_car;
mod kubo_interop;
mod limits;
mod round_trip;
mod unixfs_attributes;
