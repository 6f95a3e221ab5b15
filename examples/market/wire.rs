//! The messages of the feed.
//!
//! ```text
//! length:2 | symbol:1 | side:1 | shares:4 | price:4 | text | checksum:1
//! ```

use crate::book::{Order, SYMBOLS, Side};

/// The length of the shortest message, in bytes.
pub const MIN_LEN: usize = 40;
/// The length of the longest message, in bytes.
pub const MAX_LEN: usize = 1500;

/// A message that has only its length. The journal writes it to show that the exchange is alive.
pub const HEARTBEAT: [u8; 2] = 2_u16.to_le_bytes();

/// Replaces the contents of `message`, which then has `len` bytes.
pub fn encode(order: &Order, len: usize, message: &mut Vec<u8>) {
    message.clear();
    message.extend((len as u16).to_le_bytes());
    message.extend([order.symbol as u8, u8::from(order.side == Side::Buy)]);
    message.extend(order.shares.to_le_bytes());
    message.extend((order.price as u32).to_le_bytes());

    message.resize(len - 1, b'.');
    message.push(sum(message).wrapping_neg());
}

/// Returns the order in `message`, or the reason why it has none.
pub fn decode(message: &[u8]) -> Result<Order, &'static str> {
    if message.len() < MIN_LEN || sum(message) != 0 {
        return Err("the message is damaged");
    }

    let symbol = usize::from(message[2]);
    if symbol >= SYMBOLS.len() {
        return Err("the symbol is unknown");
    }

    let word_at = |start: usize| u32::from_le_bytes(message[start..][..4].try_into().unwrap());
    Ok(Order {
        symbol,
        side: if message[3] == 1 {
            Side::Buy
        } else {
            Side::Sell
        },
        shares: word_at(4),
        price: word_at(8) as usize,
    })
}

fn sum(bytes: &[u8]) -> u8 {
    bytes.iter().fold(0, |sum, &byte| sum.wrapping_add(byte))
}
