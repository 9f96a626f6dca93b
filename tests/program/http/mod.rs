//! The HTTP API, the dashboard and the gateway.

mod aliases;
pub mod api;
mod authorization;
mod backups;
mod browser;
pub mod dashboard;
mod dashboard_restores;
pub mod gateway;
mod gateway_users;
mod heal;
mod ipfs_kit;
mod maintenance;
mod pin_requests;
mod privacy;
mod queries_and_uploads;
mod rejected_requests;
mod serve;
mod tus;
mod unknown_input;
