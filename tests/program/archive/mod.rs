//! CAR export and import, and interoperability with other IPFS tools.

mod backup;
mod cuts;
mod foreign;
mod going_back;
mod imported_cids;
mod ipfs_car;
mod kubo_interop;
mod limits;
mod open_images;
mod schedules;
mod unixfs_attributes;
