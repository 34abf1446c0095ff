# A user for each program, with the rights that docs/auth.md lists for its recipes. Each login goes into USER.env.
set -eu
add_user() {
    echo "password of $1" | raftkv user add "$1"
    echo "export RAFTKV_USER=$1 RAFTKV_PASSWORD='password of $1'" > "$1.env"
}
add_program() {
    name=$1
    shift
    add_user "$name"
    raftkv role add "$name"
    for prefix; do raftkv role grant-permission "$name" readwrite "$prefix" --prefix; done
    raftkv user grant-role "$name" "$name"
}
add_user root
raftkv user grant-role root root
raftkv auth enable
. ./root.env
add_program ann train/
add_program dispatcher train/
add_program torchrun rdzv/speech_ rdzv-state/speech_
add_program merger speech/lock/ speech/merged/
raftkv role grant-permission merger readwrite speech/ranking
raftkv role grant-permission merger readwrite raftkv.results/speech/ranking
