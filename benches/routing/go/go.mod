module routing

go 1.22

require (
	github.com/cespare/xxhash/v2 v2.0.0
	github.com/golang/groupcache v0.0.0
	slotkeeper v0.0.0
)

// `make -C clients/go bench` unpacks Debian's packages of the peers there.
replace (
	github.com/cespare/xxhash/v2 => ../../../target/tools/go/peers/usr/share/gocode/src/github.com/cespare/xxhash
	github.com/golang/groupcache => ../../../target/tools/go/peers/usr/share/gocode/src/github.com/golang/groupcache
	slotkeeper => ../../../clients/go
)
