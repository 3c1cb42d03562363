//! The role that nodes log in with: its password is the cluster's credential, which
//! pg_dumpall's statements would replace by that of another cluster.

use pg::Report;
use pg::strings::text_of;
use pgrx::prelude::*;

use crate::node::identity::my_identity_if_any;
use crate::node::session_kind::NODE_ROLE;

/// Whether a statement would alter the role of a cluster's node; then a WARNING has
/// been given, and nothing is to be done.
///
/// # Safety
/// `statement` is a valid utility statement.
#[allow(unsafe_code)]
pub unsafe fn is_left_alone(statement: *mut pg_sys::Node) -> Result<bool, Report> {
    // SAFETY: `statement` is a valid utility statement; the cast follows the tag. Of a role that is named by a word of
    // SQL (CURRENT_USER) there is no name.
    let name = unsafe {
        if (*statement).type_ != pg_sys::NodeTag::T_AlterRoleStmt {
            return Ok(false);
        }
        text_of((*(*statement.cast::<pg_sys::AlterRoleStmt>()).role).rolename)
    };
    if name.as_bytes() != NODE_ROLE.to_bytes() || my_identity_if_any()?.is_none() {
        return Ok(false);
    }
    warning!("role \"{name}\" is left as it is: the nodes of this server's cluster log in with it");
    Ok(true)
}
