//! Requests and initialises areas of PostgreSQL's shared memory.
//!
//! A module that keeps something there declares a [`Shared`] and adds it to the
//! list that [`init`] gets.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicPtr, AtomicUsize, Ordering};

use pgrx::prelude::*;

use crate::wait::WaitEvent;

/// The areas that [`init`] was given.
static REQUESTED: OnceLock<&[&(dyn Area + Sync)]> = OnceLock::new();

/// The hooks that were there before us.
static mut PREVIOUS_REQUEST: pg_sys::shmem_request_hook_type = None;
static mut PREVIOUS_STARTUP: pg_sys::shmem_startup_hook_type = None;

/// An area of shared memory that the postmaster sets up.
pub trait Area {
    /// Reserves space for the area.
    ///
    /// # Safety
    /// Called in the postmaster at the one time when memory may be asked for.
    unsafe fn request(&self);

    /// Attaches to the area, and initialises it if it is new.
    ///
    /// # Safety
    /// Called in the postmaster when shared memory is there and nobody else is;
    /// again, on fresh memory, after a crash.
    unsafe fn find(&self);
}

/// Values of one type in shared memory. All processes write to them at the same
/// time: what is in a `T` is atomic, or guarded by PostgreSQL's own means.
pub struct Shared<T> {
    name: &'static CStr,
    count: fn() -> usize,
    /// Initialises the value in zeroed memory.
    make: Option<unsafe fn(*mut T)>,
    first: AtomicPtr<T>,
    length: AtomicUsize,
}

impl<T: Sync> Shared<T> {
    /// An array of `count()` zeroed values. `count` is called once MaxBackends is known.
    ///
    /// # Safety
    /// All zeroes is a valid `T`.
    pub const unsafe fn zeroed(name: &'static CStr, count: fn() -> usize) -> Shared<T> {
        Shared {
            name,
            count,
            make: None,
            first: AtomicPtr::new(std::ptr::null_mut()),
            length: AtomicUsize::new(0),
        }
    }

    /// A single value that `make` initialises.
    ///
    /// # Safety
    /// `make` writes a valid `T` to the address that it is given.
    pub const unsafe fn made(name: &'static CStr, make: unsafe fn(*mut T)) -> Shared<T> {
        Shared {
            name,
            count: || 1,
            make: Some(make),
            first: AtomicPtr::new(std::ptr::null_mut()),
            length: AtomicUsize::new(0),
        }
    }

    /// All values; none before the server has started up.
    pub fn all(&self) -> &'static [T] {
        let first = self.first.load(Ordering::Relaxed);
        if first.is_null() {
            return &[];
        }
        // SAFETY: `find` has initialised `length` values there, and the segment outlives the process.
        unsafe { std::slice::from_raw_parts(first, self.length.load(Ordering::Relaxed)) }
    }

    /// The first value; `None` before the server has started up.
    pub fn get(&self) -> Option<&'static T> {
        // SAFETY: the pointer is null, or `find` has initialised the value; the segment outlives the process.
        unsafe { self.first.load(Ordering::Relaxed).as_ref() }
    }

    fn size(&self) -> usize {
        (self.count)() * size_of::<T>()
    }
}

impl<T: Sync> Area for Shared<T> {
    unsafe fn request(&self) {
        // Each area is aligned to a cache line.
        const ROUNDING: usize = 128;
        // SAFETY: the postmaster is running `shmem_request_hook`.
        unsafe { pg_sys::RequestAddinShmemSpace(self.size() + ROUNDING) }
    }

    unsafe fn find(&self) {
        let mut found = false;
        // SAFETY: only the postmaster is attached, and `request` has reserved `size()` bytes.
        unsafe {
            let first = pg_sys::ShmemInitStruct(self.name.as_ptr(), self.size(), &mut found);
            if !found {
                std::ptr::write_bytes(first.cast::<u8>(), 0, self.size());
                if let Some(make) = self.make {
                    make(first.cast());
                }
            }
            self.first.store(first.cast(), Ordering::Relaxed);
        }
        self.length.store((self.count)(), Ordering::Relaxed);
    }
}

/// A lightweight lock in a tranche of its own.
pub struct SharedLock {
    name: &'static CStr,
    lock: AtomicPtr<pg_sys::LWLock>,
}

impl SharedLock {
    /// Declares a lock whose waits appear under `name` in `pg_stat_activity`.
    pub const fn new(name: &'static CStr) -> SharedLock {
        SharedLock { name, lock: AtomicPtr::new(std::ptr::null_mut()) }
    }

    /// The lock for PostgreSQL's functions; null before the server has started up.
    pub fn as_ptr(&self) -> *mut pg_sys::LWLock {
        self.lock.load(Ordering::Relaxed)
    }
}

impl Area for SharedLock {
    unsafe fn request(&self) {
        // SAFETY: the postmaster is running `shmem_request_hook`.
        unsafe { pg_sys::RequestNamedLWLockTranche(self.name.as_ptr(), 1) }
    }

    unsafe fn find(&self) {
        // SAFETY: a tranche of one lock was asked for.
        let lock = unsafe { &raw mut (*pg_sys::GetNamedLWLockTranche(self.name.as_ptr())).lock };
        self.lock.store(lock, Ordering::Relaxed);
    }
}

/// Installs the hooks that set up `areas`. Called while the library is preloaded.
pub fn init(areas: &'static [&'static (dyn Area + Sync)]) {
    REQUESTED.get_or_init(|| areas);
    // SAFETY: hooks are set while the postmaster loads libraries, before any
    // backend exists.
    unsafe {
        PREVIOUS_REQUEST = pg_sys::shmem_request_hook;
        pg_sys::shmem_request_hook = Some(request);
        PREVIOUS_STARTUP = pg_sys::shmem_startup_hook;
        pg_sys::shmem_startup_hook = Some(startup);
    }
}

/// A frame without destructors.
unsafe extern "C-unwind" fn request() {
    // SAFETY: the postmaster is running `shmem_request_hook`.
    unsafe {
        if let Some(previous) = PREVIOUS_REQUEST {
            previous();
        }
        areas().for_each(|area| area.request());
    }
}

/// A frame without destructors.
unsafe extern "C-unwind" fn startup() {
    // SAFETY: the postmaster makes the segment before any backend exists, so no
    // lock is needed.
    unsafe {
        if let Some(previous) = PREVIOUS_STARTUP {
            previous();
        }
        areas().for_each(|area| area.find());
    }
    WaitEvent::register_all();
}

fn areas() -> impl Iterator<Item = &'static (dyn Area + Sync)> {
    REQUESTED.get().into_iter().flat_map(|areas| areas.iter().copied())
}
