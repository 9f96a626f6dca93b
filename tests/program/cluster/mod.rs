//! Several mounts of one volume: followers, and clusters on a real etcd.

mod backends;
mod capacity;
mod disasters;
pub mod etcd;
mod etcd_client;
mod failover;
mod faults;
mod figures;
mod followers;
mod forwarding;
mod history;
mod hosts;
mod keys;
mod lab;
mod machines;
mod network;
mod nodes;
mod protection;
mod resume;
mod security;
mod site;
mod voters;
mod writers;
