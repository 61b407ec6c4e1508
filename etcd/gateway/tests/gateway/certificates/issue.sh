# Writes the certificates for the tests in this module into the current directory: NAME.crt and NAME.key for each.
set -eu

cat > ca.conf <<END
[ca]
default_ca = test
[test]
database = index
new_certs_dir = .
rand_serial = yes
unique_subject = no
default_md = sha256
default_crl_days = 1
policy = policy
[policy]
commonName = supplied
END
: > index

# Without this configuration, curl does not present a certificate that is signed with SHA-1.
cat > weak.conf <<END
openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = weak
[weak]
CipherString = DEFAULT@SECLEVEL=0
END

ec() { openssl ecparam -genkey -name "${2:-prime256v1}" -out "$1.key"; } # SEC 1, after a block of EC PARAMETERS
request() {
    [ -f "$1.key" ] || ec "$1"
    openssl req -new -key "$1.key" -subj "${subject:-/CN=$1}" -out "$1.csr"
}
self_signed() { # NAME EXTENSION
    request "$1"
    echo "$2" > extensions
    openssl x509 -req -in "$1.csr" -signkey "$1.key" -extfile extensions -out "$1.crt"
}
issue() { # NAME ISSUER EXTENSION [OPTION...]. Without an extension, OpenSSL before 3.2 writes X.509 version 1.
    name=$1 issuer=$2 extension=$3
    shift 3
    request "$name"
    if [ -n "$extension" ]; then echo "$extension" > extensions && set -- -extfile extensions "$@"; fi
    if [ -n "${expired:-}" ]; then
        openssl ca -batch -notext -config ca.conf -cert "$issuer.crt" -keyfile "$issuer.key" -in "$name.csr" \
            -out "$name.crt" -startdate 20200101000000Z -enddate 20210101000000Z "$@"
    else
        openssl x509 -req -in "$name.csr" -CA "$issuer.crt" -CAkey "$issuer.key" -CAcreateserial -out "$name.crt" "$@"
    fi
}
CA=basicConstraints=critical,CA:TRUE
NO_SIGNER="$CA
keyUsage=digitalSignature"
LEAF=basicConstraints=CA:FALSE
CLIENT=extendedKeyUsage=clientAuth
SERVER=subjectAltName=critical,IP:127.0.0.1

openssl genrsa -traditional -out ca.key 2048 # PKCS #1
self_signed ca $CA
self_signed second-ca $CA
subject=/CN=second-ca; self_signed foreign-ca $CA; subject= # only the key tells them apart
self_signed pinned $LEAF
issue intermediate ca $CA
issue revoked-ca ca $CA
expired=yes; issue expired-ca foreign-ca $CA; expired=
self_signed last-ca $CA,pathlen:0
self_signed short-ca $CA,pathlen:1
self_signed pinned-ca "$NO_SIGNER"
cat ca.crt second-ca.crt pinned.crt expired-ca.crt last-ca.crt short-ca.crt pinned-ca.crt > trusted.crt

openssl genrsa -traditional -out rsa.key 2048
openssl genpkey -algorithm ed25519 -out ed25519.key
openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-384 -out pkcs8.key
ec p521 secp521r1
for name in rsa ed25519 pkcs8 sec1 p521; do issue $name ca $SERVER; done
subject=/; issue nameless ca $SERVER; subject= # as cert-manager issues them
issue elsewhere ca subjectAltName=DNS:elsewhere.example
issue chained intermediate $SERVER
cat intermediate.crt >> chained.crt

issue root ca $CLIENT
issue alice ca $CLIENT
issue bob second-ca $CLIENT
issue v1 ca ""
issue ca-as-leaf ca $CA
issue foreign foreign-ca $CLIENT
issue foreign-v1 foreign-ca ""
issue sha1-v1 ca "" -sha1
issue server-only ca extendedKeyUsage=serverAuth
issue server-only-ca ca "$CA
extendedKeyUsage=serverAuth"
issue of-expired-ca expired-ca $CLIENT
issue of-pinned pinned $CLIENT
issue of-v1 v1 $CLIENT
cat v1.crt >> of-v1.crt
issue chained-v1 intermediate ""
cat intermediate.crt >> chained-v1.crt
issue of-revoked-ca revoked-ca $CLIENT
cat revoked-ca.crt >> of-revoked-ca.crt
issue revoked ca $CLIENT
issue below-last last-ca $CA
issue below-short short-ca $CA
issue no-signer ca "$NO_SIGNER"
for issuer in last-ca below-last below-short no-signer pinned-ca; do
    issue of-$issuer $issuer $CLIENT
    cat $issuer.crt >> of-$issuer.crt
done
cat short-ca.crt >> of-below-short.crt # a certificate that is not on the path does not count
expired=yes; issue expired ca $SERVER; issue expired-v1 ca ""; expired=

crl() { openssl ca -config ca.conf -cert ca.crt -keyfile ca.key "$@"; }
crl -gencrl -out empty.crl
crl -revoke revoked.crt
crl -revoke revoked-ca.crt
crl -gencrl -out list.crl
openssl crl -in list.crl -outform der -out list.der
