//! Users, their rights, and single sign-on.

mod dismissals;
pub(super) mod sign_on;
pub(super) mod users;
