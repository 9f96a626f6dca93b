//! Several mounts of one volume: followers, and clusters on a real etcd.

mod etcd;
mod faults;
mod figures;
mod followers;
mod history;
mod keys;
mod network;
mod nodes;
mod site;
