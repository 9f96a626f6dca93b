//! The public methods of `Namespace`, each of which one component implements.

mod catalog;
mod tree;
