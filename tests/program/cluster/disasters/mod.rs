//! The ways back into a cluster: after a crash, a conflict, and the loss of machines or of etcd.

mod guide;
mod loopback;
mod replacement;
