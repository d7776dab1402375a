//! How the roles that use a topic share its limits on transactions.

/// Returns whether a role that holds `own` of the `total` in use may take `amount` more.
///
/// Any role may use all of `limit`. Another quarter of it is a reserve, of which a role may use a
/// quarter of what is free, counting all that it holds. So the role that has reached the limit gets
/// none of the reserve, and some always remains for the next role.
pub(crate) fn allows_role(limit: usize, total: usize, own: usize, amount: usize) -> bool {
    let free = (limit + limit / 4).saturating_sub(total);
    total + amount <= limit || own + amount <= free.div_ceil(4)
}
