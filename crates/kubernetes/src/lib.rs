//! The formats in which kube-apiserver stores its objects. Commands and restores use this crate. A
//! member treats all values as bytes, except while its store is full.
//! The crate contains no schemas. The few field numbers
//! that it uses come from the `generated.proto` files of Kubernetes.
//!
//! Each module uses only those above it in this list:
//!
//! - `document`: reads and replaces single fields of protobuf and JSON, and leaves all other bytes
//!   alone.
//! - `stored`: the encodings of a value.
//! - `resources`: the names of resources in keys and in kubectl.
//! - `key`: the parts of a key.
//! - `kinds`: the messages of single kinds.
//! - `object`: the fields of an object that an undo needs.
//! - `fields`: all fields of an object, as lines for a diff.
//! - `edit`: the values that an undo modifies before it writes them.
//! - `vital`: the writes that a full store still accepts.

mod document;
mod edit;
mod fields;
mod key;
mod kinds;
mod object;
mod resources;
mod stored;
mod vital;

pub use edit::{
    LeaderLease, differs_in_body, differs_in_intent, restarted, reverted, with_node_ports,
};
pub use fields::{EMPTY, fields};
pub use key::ObjectKey;
pub use kinds::Owner;
pub use object::{Address, Object, Stage, Value};
pub use resources::{DEFINITIONS, Resource, Resources, built_in_plural};
pub use stored::encryption_key;
pub use vital::VitalWrite;
