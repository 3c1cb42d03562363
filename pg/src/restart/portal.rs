//! The part of a restart that all kinds of statements share: their portal outlives its transaction.

use std::ptr::null_mut;

use pgrx::pg_sys::{self, LocalTransactionId, PlannedStmt, Query};

use crate::compat::{local_transaction_id, raw};
use crate::lists::cells;
use crate::transaction;

/// The active portal, which has a single statement.
#[derive(Clone, Copy)]
pub struct KeptPortal {
    pub portal: pg_sys::Portal,
    /// The statement's place in the portal's text.
    location: i32,
    /// The transaction in which the latest attempt has begun.
    transaction: LocalTransactionId,
    /// The memory of the latest plan; null while that is the portal's own.
    pub memory: pg_sys::MemoryContext,
}

impl KeptPortal {
    /// Returns `None` unless `plan` is all that the active portal does.
    ///
    /// SAFETY: `plan` is valid.
    pub unsafe fn of(plan: *mut PlannedStmt) -> Option<KeptPortal> {
        // SAFETY: `ActivePortal` is null or a valid portal, whose `stmts` are PlannedStmts.
        unsafe {
            let portal = pg_sys::ActivePortal;
            cells::<PlannedStmt>(portal.as_ref()?.stmts).eq([plan]).then(|| KeptPortal {
                portal,
                location: (*plan).stmt_location,
                transaction: local_transaction_id(),
                memory: null_mut(),
            })
        }
    }

    /// Whether a rollback undoes the whole attempt and nothing else. A procedure may have committed a part of its work.
    /// The transaction has to be aborted after a result of false.
    pub fn is_alone_in_transaction(&self) -> bool {
        self.transaction == local_transaction_id()
            && transaction::nest_level() == 1
            // SAFETY: if the function finds a portal, it leaves its scan of them open, which the abort ends.
            && unsafe { pg_sys::ThereAreNoReadyPortals() }
    }

    /// Replaces the transaction. `free_attempt` frees the memory of the failed attempt, including `memory`.
    ///
    /// SAFETY: the portal is active, and [alone in its transaction](Self::is_alone_in_transaction).
    pub unsafe fn roll_back(&mut self, free_attempt: impl FnOnce() + Copy) {
        // SAFETY: PostgreSQL skips a portal without a subtransaction as a held cursor, so its memory and its plan stay.
        // What belonged to its resource owner is forgotten here.
        unsafe {
            let portal = self.portal;
            ((*portal).holdSnapshot, (*portal).portalSnapshot) = (null_mut(), null_mut());
            ((*portal).resowner, (*portal).createSubid) = (null_mut(), 0);
            begin_again();
            self.transaction = local_transaction_id();
            (*portal).createSubid = transaction::subtransaction_id();
            let owner = pg_sys::CurTransactionResourceOwner;
            (*portal).resowner = pg_sys::ResourceOwnerCreate(owner, c"Portal".as_ptr());
            pg_sys::CurrentResourceOwner = (*portal).resowner;
            pg_sys::CurrentMemoryContext = (*portal).portalContext;

            free_attempt();
            if !(*portal).holdStore.is_null() {
                pg_sys::tuplestore_clear((*portal).holdStore);
            }
            self.memory = pg_sys::AllocSetContextCreateInternal(
                (*portal).portalContext,
                c"shardman restarted statement".as_ptr(),
                pg_sys::ALLOCSET_DEFAULT_MINSIZE as usize,
                pg_sys::ALLOCSET_DEFAULT_INITSIZE as usize,
                pg_sys::ALLOCSET_DEFAULT_MAXSIZE as usize,
            );
        }
    }

    /// Analyses and plans the statement again, since its tables may have changed while it held no lock. Returns `None`
    /// unless it is still one statement of kind `command`. The plan is in `memory`, which becomes the current context.
    ///
    /// SAFETY: [`Self::roll_back`] was called.
    pub unsafe fn plan(self, command: pg_sys::CmdType::Type) -> Option<*mut PlannedStmt> {
        // SAFETY: the text and the parameters live as long as the portal, and the snapshot is popped on either path.
        unsafe {
            let (text, parameters) = ((*self.portal).sourceText, (*self.portal).portalParams);
            pg_sys::CurrentMemoryContext = self.memory;
            raw::PushActiveSnapshot(raw::GetTransactionSnapshot());
            let plan = self.analyze().and_then(|queries| {
                let commands = cells::<Query>(queries).map(|it| (*it).commandType);
                if !commands.eq([command]) {
                    return None;
                }
                let options = pg_sys::CURSOR_OPT_PARALLEL_OK as i32;
                cells(raw::pg_plan_queries(queries, text, options, parameters)).next()
            });
            pg_sys::PopActiveSnapshot();
            plan
        }
    }

    /// Returns the rewritten queries.
    ///
    /// SAFETY: a snapshot is active.
    unsafe fn analyze(self) -> Option<*mut pg_sys::List> {
        // SAFETY: the parser returns RawStmts. The parameters of a Bind message are an array.
        unsafe {
            let (text, parameters) = ((*self.portal).sourceText, (*self.portal).portalParams);
            let mut parsed = cells::<pg_sys::RawStmt>(raw::pg_parse_query(text));
            let parsed = parsed.find(|it| (**it).stmt_location == self.location)?;
            let count = parameters.as_ref().map_or(0, |it| it.numParams);
            let types: *mut pg_sys::Oid =
                pg_sys::palloc(count as usize * size_of::<pg_sys::Oid>()).cast();
            for at in 0..count as usize {
                *types.add(at) = (*(*parameters).params.as_ptr().add(at)).ptype;
            }
            Some(raw::pg_analyze_and_rewrite_fixedparams(parsed, text, types, count, null_mut()))
        }
    }
}

/// Aborts the transaction, and begins one in the same kind of block, with the same characteristics.
///
/// SAFETY: the transaction is in progress, without a subtransaction.
unsafe fn begin_again() {
    // SAFETY: these are the calls of the main loop for an error, and for ROLLBACK and BEGIN.
    unsafe {
        let characteristics = (pg_sys::XactIsoLevel, pg_sys::XactReadOnly, pg_sys::XactDeferrable);
        let is_in_block = transaction::is_in_block();
        raw::AbortCurrentTransaction();
        // An implicit block has ended with the abort.
        let is_explicit = transaction::has_failed();
        if is_explicit {
            pg_sys::UserAbortTransactionBlock(false);
            raw::CommitTransactionCommand();
        }
        raw::StartTransactionCommand();
        if is_explicit {
            pg_sys::BeginTransactionBlock();
            raw::CommitTransactionCommand();
        } else if is_in_block {
            pg_sys::BeginImplicitTransactionBlock();
        }
        (pg_sys::XactIsoLevel, pg_sys::XactReadOnly, pg_sys::XactDeferrable) = characteristics;
    }
}
