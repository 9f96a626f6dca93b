//! How much a cluster holds, and where its nodes read from.

mod full_stores;
mod idle_follower;
mod lone_node;
mod mappings;
mod minio;
mod own_store;
mod slow_line;
