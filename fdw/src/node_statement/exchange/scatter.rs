//! `shardman.scatter(exchange, table, key, VARIADIC columns)`: divides the rows that it is given, and returns where
//! this node keeps them.
//!
//! The key is a list, `position.family.type.collation,…`: which of the columns are hashed, with which operator
//! family, as values of which type.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::ptr::null_mut;

use cluster::NodeId;
use cluster::sharding::{Exchange, Kept, MAX_PARTITIONS};
use pg::compat::{self, raw};
use pg::memory::ContextGuard;
use pg::strings::text_of;
use pg::{Error, Report, callback};
use pgrx::{PgMemoryContexts, PgSqlErrorCode, pg_sys};

use super::files;
use super::rows::ALIGNMENT;
use crate::cluster_map;
use crate::router::partition_key::{KeyColumn, is_hash_family};

/// Arguments before the columns, the state among them.
const BEFORE_COLUMNS: usize = 4;
/// Bytes of a part that are written together, if there is memory for it.
const BLOCK: usize = 32 * 1024;
const SMALLEST_BLOCK: usize = 1024;

/// The rows for one node.
struct Part {
    node: NodeId,
    rows: u64,
    file: *mut pg_sys::BufFile,
    /// The buffered rows, preceded by room for their size.
    block: Vec<u8>,
    used: usize,
}

/// The aggregate's state.
struct Scattering {
    exchange: Exchange,
    node: NodeId,
    descriptor: pg_sys::TupleDesc,
    values: Vec<pg_sys::Datum>,
    nulls: Vec<bool>,
    /// Columns whose values may be stored out of line or compressed.
    may_be_long: Vec<bool>,
    key: Vec<usize>,
    functions: Vec<pg_sys::FmgrInfo>,
    collations: Vec<pg_sys::Oid>,
    key_values: Vec<pg_sys::Datum>,
    key_nulls: Vec<bool>,
    /// The part of each partition.
    places: Vec<usize>,
    parts: Vec<Part>,
}

/// The transition function, which adds a row to its node's part; a frame without destructors.
///
/// # Safety
/// PostgreSQL calls it as the transition function of the aggregate.
pub unsafe extern "C-unwind" fn scatter(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: PostgreSQL passes the aggregate's arguments. The state outlives this frame, which has no destructor.
    unsafe {
        let arguments = (*call).args.as_mut_ptr();
        let state: *mut Scattering = match (*arguments).isnull {
            true => callback(|| begin(call)),
            false => (*arguments).value.cast_mut_ptr(),
        };
        let s = &mut *state;
        let mut column = 0;
        while column < s.values.len() {
            let argument = &*arguments.add(BEFORE_COLUMNS + column);
            let mut value = argument.value;
            if s.may_be_long[column] && !argument.isnull {
                let long: *mut pg_sys::varlena = value.cast_mut_ptr();
                if pg_sys::VARATT_IS_EXTERNAL!(long) || pg_sys::VARATT_IS_COMPRESSED!(long) {
                    value = pg_sys::Datum::from(raw::pg_detoast_datum_packed(long));
                }
            }
            s.values[column] = value;
            s.nulls[column] = argument.isnull;
            column += 1;
        }
        let mut at = 0;
        while at < s.key.len() {
            s.key_values[at] = s.values[s.key[at]];
            s.key_nulls[at] = s.nulls[s.key[at]];
            at += 1;
        }
        let hash = raw::compute_partition_hash_value(
            s.key.len() as i32,
            s.functions.as_mut_ptr(),
            s.collations.as_mut_ptr(),
            s.key_values.as_mut_ptr(),
            s.key_nulls.as_mut_ptr(),
        );
        let place = s.places[(hash % s.places.len() as u64) as usize];
        let (values, nulls) = (s.values.as_mut_ptr(), s.nulls.as_mut_ptr());
        let row = compat::form_minimal_tuple(s.descriptor, values, nulls);
        let length = (*row).t_len as usize;
        let part = &mut s.parts[place];
        if part.block.len() - part.used < length {
            write(part);
        }
        if part.block.len() - part.used < length {
            // A row longer than a block is written alone. Its memory is allocated in multiples of eight bytes, too.
            let mut size = length.next_multiple_of(ALIGNMENT) as u64;
            raw::BufFileWrite(part.file, (&raw mut size).cast(), size_of::<u64>());
            raw::BufFileWrite(part.file, row.cast(), size as usize);
        } else {
            let to = part.block.as_mut_ptr().add(part.used);
            to.copy_from_nonoverlapping(row.cast(), length);
            part.used += length.next_multiple_of(ALIGNMENT);
        }
        part.rows += 1;
        pg_sys::Datum::from(state)
    }
}

/// Writes a part's buffered rows as one block.
///
/// SAFETY: called from frames without destructors; has no destructor.
unsafe fn write(part: &mut Part) {
    let size = part.used - size_of::<u64>();
    if size > 0 {
        // SAFETY: the block begins with room for its size; the file is open.
        unsafe {
            part.block.as_mut_ptr().cast::<u64>().write_unaligned(size as u64);
            raw::BufFileWrite(part.file, part.block.as_mut_ptr().cast::<c_void>(), part.used);
        }
        part.used = size_of::<u64>();
    }
}

fn invalid_argument(what: &str) -> Error {
    Report::new(
        PgSqlErrorCode::ERRCODE_INVALID_PARAMETER_VALUE,
        format!("{what} of shardman.scatter() is not valid"),
    )
    .into()
}

unsafe fn begin(call: pg_sys::FunctionCallInfo) -> Result<*mut Scattering, Error> {
    // SAFETY: `call` is PostgreSQL's call of the transition function, with all its arguments.
    unsafe {
        let mut context = null_mut();
        if pg_sys::AggCheckCallContext(call, &raw mut context)
            != pg_sys::AGG_CONTEXT_AGGREGATE as i32
        {
            return Err(invalid_argument("the context"));
        }
        let _context = ContextGuard::enter(context);
        let arguments = (*call).args.as_mut_ptr();
        let text = |at: usize| {
            let argument = &*arguments.add(at);
            if argument.isnull {
                return String::new();
            }
            text_of(pg_sys::text_to_cstring(argument.value.cast_mut_ptr()))
        };
        let exchange = Exchange::parse(&text(1))
            .filter(|exchange| exchange.placement.len() <= usize::from(MAX_PARTITIONS))
            .ok_or_else(|| invalid_argument("the first argument"))?;
        let table = (*arguments.add(2)).value.value() as i32;
        let count = (*call).nargs as usize - BEFORE_COLUMNS;
        let descriptor = pg_sys::CreateTemplateTupleDesc(count as i32);
        let (mut types, mut may_be_long) = (Vec::new(), Vec::new());
        for column in 0..count {
            let number = (BEFORE_COLUMNS + column) as i32;
            let kind = pg_sys::get_fn_expr_argtype((*call).flinfo, number);
            let at = column as i16 + 1;
            pg_sys::TupleDescInitEntry(descriptor, at, std::ptr::null(), kind, -1, 0);
            types.push(kind);
            may_be_long.push(pg_sys::get_typlen(kind) == -1);
        }
        let (mut key, mut functions, mut collations) = (Vec::new(), Vec::new(), Vec::new());
        for part in text(3).split(',') {
            let numbers: Vec<u32> = part.split('.').filter_map(|n| n.parse().ok()).collect();
            let [position, family, input_type, collation] = numbers[..] else {
                return Err(invalid_argument("the key"));
            };
            let [family, input_type, collation] =
                [family, input_type, collation].map(pg_sys::Oid::from);
            let column = KeyColumn { attribute: 0, family, input_type, collation };
            let kind = types.get(position as usize).ok_or_else(|| invalid_argument("the key"))?;
            let function = column.hash_function_for(*kind).filter(|_| is_hash_family(family));
            let function = function.ok_or_else(|| invalid_argument("the key"))?;
            let mut prepared = std::mem::zeroed();
            pg_sys::fmgr_info_cxt(function, &raw mut prepared, context);
            key.push(position as usize);
            functions.push(prepared);
            collations.push(collation);
        }
        let node = cluster_map::local_node()?;
        let node =
            node.ok_or_else(|| Report::internal("rows are scattered outside of a cluster"))?;
        let mut nodes = exchange.placement.clone();
        nodes.sort_unstable();
        nodes.dedup();
        let memory = pg_sys::work_mem as usize * 1024 / 2 / nodes.len();
        // With an aligned size, a row that fits into a block also fits with its padding.
        let size = memory.clamp(SMALLEST_BLOCK, BLOCK).next_multiple_of(ALIGNMENT);
        let place = |owner: &NodeId| nodes.binary_search(owner).unwrap_or_default();
        let places = exchange.placement.iter().map(place).collect();
        let mut parts = Vec::new();
        for node in &nodes {
            let file = files::create(&exchange, table, *node)?;
            let used = size_of::<u64>();
            parts.push(Part { node: *node, rows: 0, file, block: vec![0; size], used });
        }
        let nothing = pg_sys::Datum::null();
        let state = Scattering {
            exchange,
            node,
            descriptor,
            values: vec![nothing; count],
            nulls: vec![true; count],
            may_be_long,
            key_values: vec![nothing; key.len()],
            key_nulls: vec![true; key.len()],
            key,
            functions,
            collations,
            places,
            parts,
        };
        Ok(PgMemoryContexts::For(context).leak_and_drop_on_delete(state))
    }
}

/// The final function, which closes the files and describes them; a frame without destructors.
///
/// # Safety
/// PostgreSQL calls it as the final function of the aggregate.
pub unsafe extern "C-unwind" fn finish(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // SAFETY: PostgreSQL calls it as the final function of the aggregate; no destructor is live in this frame.
    unsafe {
        let state = &*(*call).args.as_ptr();
        if state.isnull {
            (*call).isnull = true;
            return pg_sys::Datum::null();
        }
        let state: *mut Scattering = state.value.cast_mut_ptr();
        let mut at = 0;
        while at < (*state).parts.len() {
            write(&mut (&mut (*state).parts)[at]);
            at += 1;
        }
        callback(|| {
            let state = &*state;
            for part in &state.parts {
                pg_sys::BufFileExportFileSet(part.file);
                pg_sys::BufFileClose(part.file);
            }
            let parts = state.parts.iter().filter(|part| part.rows > 0);
            let kept = Kept {
                node: state.node,
                tablespaces: files::tablespaces(&state.exchange),
                parts: parts.map(|part| (part.node, part.rows)).collect(),
            };
            let text = kept.to_string();
            let text = pg_sys::cstring_to_text_with_len(text.as_ptr().cast(), text.len() as i32);
            Ok(pg_sys::Datum::from(text))
        })
    }
}
