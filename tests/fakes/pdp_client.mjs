// Validates pdp.mjs by running the makers' client against it. Usage: node pdp_client.mjs PORT

import assert from 'node:assert/strict'

import { calibration } from '@filoz/synapse-core/chains'
import * as Verifier from '@filoz/synapse-core/pdp-verifier'
import * as Piece from '@filoz/synapse-core/piece'
import * as Session from '@filoz/synapse-core/session-key'
import * as Provider from '@filoz/synapse-core/sp'
import * as Storage from '@filoz/synapse-core/warm-storage'
import { createClient, http, pad } from 'viem'
import { privateKeyToAccount } from 'viem/accounts'

const serviceURL = `http://127.0.0.1:${process.argv[2]}`
const transport = http(`${serviceURL}/rpc/v1`)
const [wallet, client, stranger] = ['0x01', '0x02', '0x03'].map((key) =>
  createClient({ account: privateKeyToAccount(pad(key)), chain: calibration, transport }))
const payer = wallet.account.address

async function upload(seed) {
  const data = Uint8Array.from({ length: 1000 }, (_, index) => (index + seed) % 251)
  const pieceCid = Piece.calculate(data)
  await Provider.uploadPiece({ serviceURL, data, pieceCid })
  await Provider.findPiece({ serviceURL, pieceCid, retry: true })
  assert.deepEqual(await Piece.download({ url: `${serviceURL}/piece/${pieceCid}` }), data)
  return [{ pieceCid }]
}

const expiry = await Session.authorizationExpiry(client, {
  address: payer,
  sessionKeyAddress: client.account.address,
  permission: Session.AddPiecesPermission,
})
assert.ok(expiry > Date.now() / 1000)

const [clientDataSetId, payee] = [5n, `0x${'ab'.repeat(20)}`]
const creation = await Provider.createDataSetAndAddPieces(client, { serviceURL, payer, payee, clientDataSetId, pieces: await upload(0) })
const { dataSetId, piecesIds } = await Provider.waitForCreateDataSetAddPieces(creation)
assert.deepEqual(piecesIds, [0n])
assert.equal((await Storage.getDataSet(client, { dataSetId })).clientDataSetId, clientDataSetId)
assert.equal(await Verifier.dataSetLive(client, { dataSetId }), true)

const addition = { serviceURL, dataSetId, clientDataSetId, pieces: await upload(1) }
await assert.rejects(Provider.addPieces(stranger, addition))
const { statusUrl } = await Provider.addPieces(client, addition)
assert.deepEqual((await Provider.waitForAddPieces({ statusUrl, pollInterval: 50 })).confirmedPieceIds, [1n])
assert.equal((await Provider.getDataSet({ serviceURL, dataSetId })).pieces.length, 2)

await Provider.schedulePieceDeletion(client, { serviceURL, dataSetId, clientDataSetId, pieceId: 0n })
let scheduled = []
while (scheduled.length === 0) scheduled = await Verifier.getScheduledRemovals(client, { dataSetId })
assert.deepEqual(scheduled, [0n])
console.log('the client accepts the fake')
