//! The methods through which the layers above use a `Namespace`. Each forwards to the component
//! that implements it.

mod catalog;
mod tree;
