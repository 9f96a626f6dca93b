//! CAR export and import, and interoperability with other IPFS tools.

mod backup;
mod cuts;
mod default_export;
mod every_way;
mod extract;
mod foreign;
mod going_back;
mod imported_cids;
mod intake;
mod ipfs_car;
mod kubo_interop;
mod limits;
mod monitoring;
mod open_images;
mod output_file;
mod schedules;
mod timeline;
mod unixfs_attributes;
