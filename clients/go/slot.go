package slotkeeper

import (
	"encoding/binary"
	"strings"
)

// Slots is the number of slots in every cluster.
const Slots = 16384

const (
	crcPolynomial = 0x1021
	// minFoldBytes is the length from which crcFolded pays off.
	minFoldBytes = 128
)

// crcTables[n][b] is the checksum of the byte b followed by n zero bytes. The lookups for a block of bytes then do not
// depend on each other, so the processor does them in parallel.
var crcTables [16][256]uint16

func init() {
	for b := range 256 {
		crc := uint16(b) << 8
		for n := range crcTables {
			for range 8 {
				crc = crc<<1 ^ crc>>15*crcPolynomial
			}
			crcTables[n][b] = crc
		}
	}
}

// crc16 returns the CRC16/XMODEM checksum of s.
func crc16(s string) uint16 {
	if len(s) >= minFoldBytes {
		return crcFolded(s)
	}
	return crcUpdate(0, s)
}

// crcFolded shortens s to 32 bytes and a tail with the same checksum, without any lookups.
//
// The checksum is a remainder modulo x^16 + x^12 + x^5 + 1, so a division by that polynomial's 16th power,
// x^256 + x^192 + x^80 + 1, keeps it. That division XORs each byte into those 8, 22 and 32 bytes after it.
func crcFolded(s string) uint16 {
	word := func(i int) uint64 { return binary.LittleEndian.Uint64([]byte(s[i : i+8])) }
	var a, b, c, d uint64 // the last 32 bytes of the quotient
	for ; len(s) >= 64; s = s[32:] {
		a ^= word(0) ^ b>>16 ^ c<<48 ^ d
		b ^= word(8) ^ c>>16 ^ d<<48 ^ a
		c ^= word(16) ^ d>>16 ^ a<<48 ^ b
		d ^= word(24) ^ a>>16 ^ b<<48 ^ c
	}
	var rest [32]byte
	binary.LittleEndian.PutUint64(rest[0:], a^word(0)^b>>16^c<<48^d)
	binary.LittleEndian.PutUint64(rest[8:], b^word(8)^c>>16^d<<48)
	binary.LittleEndian.PutUint64(rest[16:], c^word(16)^d>>16)
	binary.LittleEndian.PutUint64(rest[24:], d^word(24))
	return crcUpdate(crcUpdate(0, string(rest[:])), s[32:])
}

func crcUpdate(crc uint16, s string) uint16 {
	t := &crcTables
	for ; len(s) >= 16; s = s[16:] {
		crc = t[13][s[2]] ^ t[12][s[3]] ^ t[11][s[4]] ^ t[10][s[5]] ^ t[9][s[6]] ^ t[8][s[7]] ^ t[7][s[8]] ^
			t[6][s[9]] ^ t[5][s[10]] ^ t[4][s[11]] ^ t[3][s[12]] ^ t[2][s[13]] ^ t[1][s[14]] ^ t[0][s[15]] ^
			t[15][s[0]^byte(crc>>8)] ^ t[14][s[1]^byte(crc)]
	}
	for ; len(s) >= 4; s = s[4:] {
		crc = t[1][s[2]] ^ t[0][s[3]] ^ t[3][s[0]^byte(crc>>8)] ^ t[2][s[1]^byte(crc)]
	}
	for i := range len(s) {
		crc = crc<<8 ^ t[0][s[i]^byte(crc>>8)]
	}
	return crc
}

// hashTag returns the part of key that decides its slot in a cluster with hash tags.
func hashTag(key string) string {
	if open := strings.IndexByte(key, '{'); open >= 0 {
		rest := key[open+1:]
		if end := strings.IndexByte(rest, '}'); end > 0 {
			return rest[:end]
		}
	}
	return key
}

// A slotRange is a first and a last slot, both included.
type slotRange [2]int

func (r slotRange) valid() bool {
	return 0 <= r[0] && r[0] <= r[1] && r[1] < Slots
}

// appendSlot adds slot to ascending ranges that end before it.
func appendSlot(ranges []slotRange, slot int) []slotRange {
	if n := len(ranges); n > 0 && ranges[n-1][1] == slot-1 {
		ranges[n-1][1] = slot
		return ranges
	}
	return append(ranges, slotRange{slot, slot})
}
