//! A standby's request to replace its node's server.

use crate::txn::Incarnation;

/// The steps of a standby that asks for its node's place.
pub trait Candidate {
    /// The error of any step.
    type Error;

    /// Whether an incarnation was drawn and not forgotten since, also before a restart.
    fn has_drawn(&mut self) -> Result<bool, Self::Error>;
    /// The incarnation that this server begins with its promotion. It is drawn once, and kept on disk.
    fn draw_incarnation(&mut self) -> Result<Incarnation, Self::Error>;
    /// Forgets the drawn incarnation.
    fn forget_incarnation(&mut self) -> Result<(), Self::Error>;
    /// Records that this server has the decisions of the incarnations before its own.
    fn inherit_earlier(&mut self, own: Incarnation) -> Result<(), Self::Error>;

    /// Asks another node whether the node is down and this standby in sync.
    async fn may_take_place(&mut self) -> Result<bool, Self::Error>;
    /// Proposes the promotion, and returns whether the log has accepted it. After an error it may have.
    async fn take_place(&mut self, incarnation: Incarnation) -> Result<bool, Self::Error>;
}

/// Whether the log has given the node's place to this standby, which then has to promote itself.
pub async fn ask_for_place<C: Candidate>(standby: &mut C) -> Result<bool, C::Error> {
    // The log may have accepted an incarnation that was drawn earlier, before a lost answer or a restart.
    if !standby.has_drawn()? && !standby.may_take_place().await? {
        return Ok(false);
    }
    let incarnation = standby.draw_incarnation()?;
    let is_given = standby.take_place(incarnation).await?;
    match is_given {
        true => standby.inherit_earlier(incarnation)?,
        false => standby.forget_incarnation()?,
    }
    Ok(is_given)
}
