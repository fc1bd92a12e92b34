//! Users, their rights, and single sign-on.

pub(super) mod sign_on;
pub(super) mod users;
