//! Users, their rights, and single sign-on.

mod approved_acls;
mod denials;
mod dismissals;
pub(super) mod sign_on;
pub(super) mod users;
