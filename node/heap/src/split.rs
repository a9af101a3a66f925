//! An allocator that takes small blocks from another allocator, and the rest from the system's.
//!
//! Small blocks are most of a call's allocations, so they decide its speed. Buffers are most of a node's memory, and glibc returns
//! each free page among them, whereas mimalloc keeps a run of 512 KiB for as long as one buffer in it is in use.

use std::{
    alloc::{GlobalAlloc, Layout, System},
    ptr,
};

/// A block of this size or more can have a page of its own, and goes to the system's allocator.
const PAGE: usize = 4096;

/// Allocates blocks that are smaller than a page from `Small`, and larger blocks from [`System`].
#[derive(Debug)]
pub struct SplitAllocator<Small> {
    small: Small,
}

impl<Small> SplitAllocator<Small> {
    /// Uses `small` for small blocks.
    pub const fn new(small: Small) -> Self {
        Self { small }
    }
}

fn is_small(size: usize) -> bool {
    size < PAGE
}

// SAFETY: a block's size alone decides which allocator owns it. The caller passes the block's current size to `dealloc` and
// `realloc`, so each block returns to its owner. The other obligations are the same for both allocators, and are passed on.
unsafe impl<Small: GlobalAlloc> GlobalAlloc for SplitAllocator<Small> {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { if is_small(layout.size()) { self.small.alloc(layout) } else { System.alloc(layout) } }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe {
            if is_small(layout.size()) {
                self.small.alloc_zeroed(layout)
            } else {
                System.alloc_zeroed(layout)
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe {
            if is_small(layout.size()) {
                self.small.dealloc(block, layout)
            } else {
                System.dealloc(block, layout)
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        if is_small(layout.size()) && is_small(new_size) {
            return unsafe { self.small.realloc(block, layout, new_size) };
        }
        if !is_small(layout.size()) && !is_small(new_size) {
            return unsafe { System.realloc(block, layout, new_size) };
        }
        // The block changes its owner.
        // SAFETY: the caller guarantees that `new_size` is valid with the old alignment. The two blocks are distinct, and each
        // has at least the copied size. If the allocation fails, the old block stays valid, as `realloc` requires.
        unsafe {
            let moved = self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
            if !moved.is_null() {
                ptr::copy_nonoverlapping(block, moved, layout.size().min(new_size));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{cell::RefCell, collections::BTreeSet, slice};

    /// The system's allocator, with a list of the blocks that it has given out.
    #[derive(Default)]
    struct Listed(RefCell<BTreeSet<*mut u8>>);

    unsafe impl GlobalAlloc for Listed {
        unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
            let block = unsafe { System.alloc(layout) };
            self.0.borrow_mut().insert(block);
            block
        }

        unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
            assert!(self.0.borrow_mut().remove(&block), "the block is another allocator's");
            unsafe { System.dealloc(block, layout) }
        }
    }

    #[test]
    fn a_resized_block_keeps_its_bytes_and_belongs_to_the_allocator_of_its_size() {
        let sizes = [1, 100, PAGE - 1, PAGE, PAGE + 1, 1 << 20];
        let allocator = SplitAllocator::new(Listed::default());
        let small_blocks = || allocator.small.0.borrow().len();
        for align in [1, 64] {
            for (size, new_size) in sizes.into_iter().flat_map(|size| sizes.map(|new_size| (size, new_size)))
            {
                let layout = Layout::from_size_align(size, align).unwrap();
                let content: Vec<u8> = (1..=251).cycle().take(size).collect();
                let preserved = size.min(new_size);
                unsafe {
                    let block = allocator.alloc_zeroed(layout);
                    assert_eq!(small_blocks(), usize::from(size < PAGE));
                    assert_eq!(slice::from_raw_parts(block, size), vec![0; size]);
                    block.copy_from(content.as_ptr(), size);

                    let block = allocator.realloc(block, layout, new_size);
                    assert_eq!(small_blocks(), usize::from(new_size < PAGE));
                    assert_eq!(block.addr() % align, 0);
                    assert_eq!(slice::from_raw_parts(block, preserved), &content[..preserved]);
                    allocator.dealloc(block, Layout::from_size_align(new_size, align).unwrap());
                }
                assert_eq!(small_blocks(), 0);
            }
        }
    }
}
