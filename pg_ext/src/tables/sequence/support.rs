//! The planner support function of PostgreSQL's `nextval` and `setval`.
//!
//! PostgreSQL asks it whenever it simplifies an expression: in plans, in the
//! defaults of COPY and ALTER TABLE, in SQL functions that are inlined. Where
//! the sequence is managed, can become so, or cannot be known yet, the call is made
//! one of ours, with the same arguments. Nothing that is stored changes: a column's
//! default stays `nextval('…')`.
//!
//! `catalog_sql` enters it into pg_proc without a dependency, which would make
//! built-in functions part of the extension; so it is taken out again by hand
//! when the extension is dropped.

use std::cell::Cell;
use std::ffi::c_void;

use pg::functions::own_function;
use pg::lists::cells;
use pg::relation::is_temporary_relation;
use pg::{OrRaise, Report, session, syscache};
use pgrx::prelude::*;

use crate::catalog::{ActingAs, database, registry};
use crate::tables::calls::function_info;

/// The cached OIDs of our functions. They are looked up again when they are gone: the extension may be recreated.
#[derive(Clone, Copy)]
struct Functions {
    nextval: pg_sys::Oid,
    setval: pg_sys::Oid,
    setval_is_called: pg_sys::Oid,
}

thread_local! {
    static FUNCTIONS: Cell<Option<Functions>> = const { Cell::new(None) };
}

/// `shardman.nextval(regclass)`; `None` before CREATE EXTENSION.
pub fn our_nextval() -> Option<pg_sys::Oid> {
    our_functions().map(|ours| ours.nextval)
}

fn our_functions() -> Option<Functions> {
    if let Some(ours) = FUNCTIONS.get()
        && syscache::function_schema(ours.nextval) != pg_sys::InvalidOid
    {
        return Some(ours);
    }
    let found = Functions {
        nextval: own_function(c"nextval", &[pg_sys::REGCLASSOID])?,
        setval: own_function(c"setval", &[pg_sys::REGCLASSOID, pg_sys::INT8OID])?,
        setval_is_called: own_function(
            c"setval",
            &[pg_sys::REGCLASSOID, pg_sys::INT8OID, pg_sys::BOOLOID],
        )?,
    };
    FUNCTIONS.set(Some(found));
    Some(found)
}

function_info!(pg_finfo_sequence_support_wrapper);

/// `shardman.sequence_support(internal)`.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn sequence_support_wrapper(
    call: pg_sys::FunctionCallInfo,
) -> pg_sys::Datum {
    // SAFETY: PostgreSQL calls it with a support request; no destructor is live
    // here.
    unsafe {
        pg::callback(|| {
            let request: *mut c_void = (*call).args.as_slice(1)[0].value.cast_mut_ptr();
            Ok(pg_sys::Datum::from(simplify(request.cast())?))
        })
    }
}

/// Returns the call that replaces PostgreSQL's; null if it stays, and for other kinds of requests.
#[allow(unsafe_code)]
unsafe fn simplify(request: *mut pg_sys::Node) -> Result<*mut pg_sys::Node, Report> {
    let nothing = std::ptr::null_mut();
    // SAFETY: casts follow the tags.
    unsafe {
        if (*request).type_ != pg_sys::NodeTag::T_SupportRequestSimplify
            || !database::in_cluster_database()
            || session::is_major_upgrade()
        {
            return Ok(nothing);
        }
        let call = (*request.cast::<pg_sys::SupportRequestSimplify>()).fcall;
        if !may_be_managed(call)? {
            return Ok(nothing);
        }
        let Some(ours) = our_functions() else { return Ok(nothing) };
        let replaced = match (*call).funcid.to_u32() {
            pg_sys::F_NEXTVAL => ours.nextval,
            pg_sys::F_SETVAL_REGCLASS_INT8 => ours.setval,
            pg_sys::F_SETVAL_REGCLASS_INT8_BOOL => ours.setval_is_called,
            _ => return Ok(nothing),
        };
        let copy: *mut pg_sys::FuncExpr = pg_sys::copyObjectImpl(call.cast()).cast();
        (*copy).funcid = replaced;
        Ok(copy.cast())
    }
}

/// Whether the sequence is managed, can become so, or is known only when the call runs.
#[allow(unsafe_code)]
unsafe fn may_be_managed(call: *mut pg_sys::FuncExpr) -> Result<bool, Report> {
    // SAFETY: a valid call of a function whose first argument is a regclass.
    unsafe {
        let Some(argument) = cells::<pg_sys::Node>((*call).args).next() else {
            return Ok(false);
        };
        if (*argument).type_ != pg_sys::NodeTag::T_Const {
            return Ok(true);
        }
        let constant: *mut pg_sys::Const = argument.cast();
        if (*constant).constisnull {
            return Ok(false);
        }
        let rel = pg_sys::Oid::from((*constant).constvalue.value() as u32);
        // A local sequence may become managed after a kept plan is checked, while the call waits for its lock.
        // PostgreSQL's function would then draw values that are handed out again.
        let known = registry()?;
        let may_become = || !known.members().is_empty() && !is_temporary_relation(rel);
        Ok(known.sequence(rel).is_some() || may_become())
    }
}

/// Takes the support function out of pg_proc: the extension is being dropped.
pub fn restore_functions() -> Result<(), Report> {
    let _acting = ActingAs::owner_of_the_catalogs();
    pg::query::update(
        "UPDATE pg_proc SET prosupport = 0
         WHERE oid = ANY (ARRAY[1574, 1576, 1765]::oid[])
               OR proname ~ '^pg_(try_)?advisory_' AND oid < 10000::oid",
        &[],
    )
}

/// `shardman.restore_sequence_functions()`.
#[pg_extern(sql = false)]
fn restore_sequence_functions() {
    restore_functions().or_raise()
}
