// XXH3-64 with seed 0 and the default secret:
// https://github.com/Cyan4973/xxHash/blob/dev/doc/xxhash_spec.md

package mandoline

import (
	"encoding/binary"
	"math/bits"
)

const (
	prime32x1 = 0x9E3779B1
	prime32x2 = 0x85EBCA77
	prime32x3 = 0xC2B2AE3D
	prime64x1 = 0x9E3779B185EBCA87
	prime64x2 = 0xC2B2AE3D27D4EB4F
	prime64x3 = 0x165667B19E3779F9
	prime64x4 = 0x85EBCA77C2B2AE63
	prime64x5 = 0x27D4EB2F165667C5
	primeMx1  = 0x165667919E3779F9
	primeMx2  = 0x9FB21C651E98DF25

	stripeBytes = 64
	blockBytes  = 1024
)

var secret = [192]byte([]byte("" +
	"\xb8\xfe\x6c\x39\x23\xa4\x4b\xbe\x7c\x01\x81\x2c\xf7\x21\xad\x1c\xde\xd4\x6d\xe9\x83\x90\x97\xdb" +
	"\x72\x40\xa4\xa4\xb7\xb3\x67\x1f\xcb\x79\xe6\x4e\xcc\xc0\xe5\x78\x82\x5a\xd0\x7d\xcc\xff\x72\x21" +
	"\xb8\x08\x46\x74\xf7\x43\x24\x8e\xe0\x35\x90\xe6\x81\x3a\x26\x4c\x3c\x28\x52\xbb\x91\xc3\x00\xcb" +
	"\x88\xd0\x65\x8b\x1b\x53\x2e\xa3\x71\x64\x48\x97\xa2\x0d\xf9\x4e\x38\x19\xef\x46\xa9\xde\xac\xd8" +
	"\xa8\xfa\x76\x3f\xe3\x9c\x34\x3f\xf9\xdc\xbb\xc7\xc7\x0b\x4f\x1d\x8a\x51\xe0\x4b\xcd\xb4\x59\x31" +
	"\xc8\x9f\x7e\xc9\xd9\x78\x73\x64\xea\xc5\xac\x83\x34\xd3\xeb\xc3\xc5\x81\xa0\xff\xfa\x13\x63\xeb" +
	"\x17\x0d\xdd\x51\xb7\xf0\xda\x49\xd3\x16\x55\x26\x29\xd4\x68\x9e\x2b\x16\xbe\x58\x7d\x47\xa1\xfc" +
	"\x8f\xf8\xb8\xd1\x7a\xd0\x31\xce\x45\xcb\x3a\x8f\x95\x16\x04\x28\xaf\xd7\xfb\xca\xbb\x4b\x40\x7e"))

func xxh3(in []byte) uint64 {
	n := len(in)
	switch {
	case n == 0:
		return avalanche64(secret64(56) ^ secret64(64))
	case n <= 3:
		combined := uint64(in[n-1]) | uint64(n)<<8 | uint64(in[0])<<16 | uint64(in[n/2])<<24
		return avalanche64(combined ^ read32(secret[:], 0) ^ read32(secret[:], 4))
	case n <= 8:
		v := secret64(8) ^ secret64(16) ^ (read32(in, n-4) | read32(in, 0)<<32)
		v ^= bits.RotateLeft64(v, 49) ^ bits.RotateLeft64(v, 24)
		v *= primeMx2
		v ^= v>>35 + uint64(n)
		v *= primeMx2
		return v ^ v>>28
	case n <= 16:
		low := secret64(24) ^ secret64(32) ^ read64(in, 0)
		high := secret64(40) ^ secret64(48) ^ read64(in, n-8)
		return avalanche(uint64(n) + bits.ReverseBytes64(low) + high + fold(low, high))
	case n <= 128:
		sum := uint64(n) * prime64x1
		for i := range (n-1)/32 + 1 {
			sum += mix(in, 16*i, 32*i) + mix(in, n-16*i-16, 32*i+16)
		}
		return avalanche(sum)
	case n <= 240:
		return xxh3Medium(in)
	default:
		return xxh3Long(in)
	}
}

func xxh3Medium(in []byte) uint64 {
	n := len(in)
	sum := uint64(n) * prime64x1
	for i := range 8 {
		sum += mix(in, 16*i, 16*i)
	}
	sum = avalanche(sum)
	for i := 8; i < n/16; i++ {
		sum += mix(in, 16*i, 16*(i-8)+3)
	}
	return avalanche(sum + mix(in, n-16, 119))
}

func xxh3Long(in []byte) uint64 {
	lanes := [8]uint64{prime32x3, prime64x1, prime64x2, prime64x3, prime64x4, prime32x2, prime64x5, prime32x1}
	rest := in
	for ; len(rest) > blockBytes; rest = rest[blockBytes:] {
		for i := range blockBytes / stripeBytes {
			accumulate(&lanes, rest[i*stripeBytes:], 8*i)
		}
		for i, lane := range lanes {
			lanes[i] = (lane ^ lane>>47 ^ secret64(128+8*i)) * prime32x1
		}
	}
	for i := range (len(rest) - 1) / stripeBytes {
		accumulate(&lanes, rest[i*stripeBytes:], 8*i)
	}
	accumulate(&lanes, in[len(in)-stripeBytes:], 121)

	sum := uint64(len(in)) * prime64x1
	for i := range 4 {
		sum += fold(lanes[2*i]^secret64(11+16*i), lanes[2*i+1]^secret64(19+16*i))
	}
	return avalanche(sum)
}

func accumulate(lanes *[8]uint64, stripe []byte, secretAt int) {
	for i := range lanes {
		word := read64(stripe, 8*i)
		keyed := word ^ secret64(secretAt+8*i)
		lanes[i^1] += word
		lanes[i] += (keyed & 0xffffffff) * (keyed >> 32)
	}
}

func mix(in []byte, at, secretAt int) uint64 {
	return fold(read64(in, at)^secret64(secretAt), read64(in, at+8)^secret64(secretAt+8))
}

func fold(a, b uint64) uint64 {
	high, low := bits.Mul64(a, b)
	return high ^ low
}

func avalanche(x uint64) uint64 {
	x = (x ^ x>>37) * primeMx1
	return x ^ x>>32
}

func avalanche64(x uint64) uint64 {
	x = (x ^ x>>33) * prime64x2
	x = (x ^ x>>29) * prime64x3
	return x ^ x>>32
}

func secret64(at int) uint64         { return read64(secret[:], at) }
func read64(b []byte, at int) uint64 { return binary.LittleEndian.Uint64(b[at:]) }
func read32(b []byte, at int) uint64 { return uint64(binary.LittleEndian.Uint32(b[at:])) }
