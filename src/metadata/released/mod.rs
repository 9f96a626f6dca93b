//! The public methods of `Namespace`, which are part of the library's released interface. Each
//! forwards to the component that implements it.

mod catalog;
mod tree;
