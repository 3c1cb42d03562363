//! Hashes that equal values share, whatever they look like and on whichever node they are.

use std::ffi::CStr;

use cluster::environment::SEARCH_PATH;
use fdw::TransmissionModes;
use pgrx::pg_sys;

/// How equal values get the same hash on every node.
#[derive(Clone, Copy)]
pub enum ValueHash {
    /// By the type's own function, with a seed.
    Function { function: pg_sys::Oid, collation: pg_sys::Oid },
    /// By the text of this output function. The type's hash is that of an OID.
    Text { output: pg_sys::Oid, names_objects: bool },
    /// All values get the same hash. The type's own would tell equal values apart.
    Constant,
}

impl ValueHash {
    /// How values of a type are hashed; `None` if no hash is the same on every node.
    #[allow(unsafe_code)]
    pub fn of(type_oid: pg_sys::Oid, collation: pg_sys::Oid) -> Option<ValueHash> {
        if fdw::find_inconsistent_hash(type_oid, collation).is_some() {
            return Some(ValueHash::Constant);
        }
        // SAFETY: guarded lookups of a type that exists; its cache entry is never freed.
        unsafe {
            let Some(scalar) = fdw::find_within(type_oid, &fdw::is_stored_as_oid) else {
                let wanted = pg_sys::TYPECACHE_HASH_EXTENDED_PROC as i32;
                let function = (*pg_sys::lookup_type_cache(type_oid, wanted)).hash_extended_proc;
                let hash = ValueHash::Function { function, collation };
                return (function != pg_sys::InvalidOid).then_some(hash);
            };
            // Other fields of a composite can be equal and yet print differently, as 1.0 and 1.00.
            let base = pg_sys::getBaseType(type_oid);
            if base != scalar && pg_sys::get_element_type(base) != scalar {
                return None;
            }
            let (mut output, mut is_varlena) = (pg_sys::InvalidOid, false);
            pg_sys::getTypeOutputInfo(base, &raw mut output, &raw mut is_varlena);
            Some(ValueHash::Text { output, names_objects: !pg_sys::type_is_enum(scalar) })
        }
    }

    /// The hash of a value that follows those which gave `seed`.
    ///
    /// # Safety
    /// The value is one of the type, and not null.
    #[allow(unsafe_code)]
    pub unsafe fn add(self, seed: u64, value: pg_sys::Datum) -> u64 {
        match self {
            ValueHash::Constant => seed,
            // SAFETY: `function` is the extended hash function of the type of `value`, which is not null.
            ValueHash::Function { function, collation } => unsafe {
                let seed = pg_sys::Datum::from(seed);
                pg_sys::OidFunctionCall2Coll(function, collation, value, seed).value() as u64
            },
            // SAFETY: `output` is the output function of the type of `value`, and returns a palloc'd C string.
            ValueHash::Text { output, names_objects } => unsafe {
                let modes = names_objects.then(|| TransmissionModes::enter(Some(SEARCH_PATH.1)));
                let text = pg_sys::OidOutputFunctionCall(output, value);
                if let Some(modes) = modes {
                    modes.leave();
                }
                let hash = fnv(seed, CStr::from_ptr(text).to_bytes_with_nul().iter().copied());
                pg_sys::pfree(text.cast());
                hash
            },
        }
    }
}

/// FNV-1a, which is the same in every release.
pub fn fnv(start: u64, bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(start, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}
