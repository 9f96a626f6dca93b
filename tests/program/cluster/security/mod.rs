//! What a stranger can do to a cluster, with an open etcd and with `cairn cluster certs`.

pub mod guide;
mod open_etcd;
