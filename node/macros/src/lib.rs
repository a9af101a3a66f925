//! An attribute that shortens the build of `p2p-node`. It changes no behaviour.
//!
//! This crate is internal to P2P Core, and may change in any release.

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// The tokens of the bound.
const BOUND: [&str; 4] = ["Self", ":", "'", "async_trait"];

/// Removes the bound `Self: 'async_trait`, which says nothing about a type without lifetimes. Put it below
/// `#[tonic::async_trait]`.
///
/// rustc caches its proofs by the bounds that are in scope. With that one, it proves anew for each service that all of the
/// node's state is `Send` and `Sync`, which takes seconds each time. A signature that names `Self::SomeStream` in place of that
/// stream's type has the same effect.
#[proc_macro_attribute]
pub fn without_self_bound(_: TokenStream, item: TokenStream) -> TokenStream {
    let mut tokens: Vec<TokenTree> = item.into_iter().collect();
    if let Some(TokenTree::Group(methods)) = tokens.last_mut() {
        let span = methods.span();
        *methods = Group::new(Delimiter::Brace, without_bound(methods.stream()));
        methods.set_span(span);
    }
    tokens.into_iter().collect()
}

/// Copies the tokens of `methods`, and drops the last tokens whenever they spell [`BOUND`].
fn without_bound(methods: TokenStream) -> TokenStream {
    let mut output: Vec<TokenTree> = Vec::new();
    for token in methods {
        output.push(token);
        let start = output.len().saturating_sub(BOUND.len());
        if output[start..].iter().map(ToString::to_string).eq(BOUND) {
            output.truncate(start);
        }
    }
    output.into_iter().collect()
}
