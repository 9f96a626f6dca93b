// A fake Filecoin storage provider (Curio's PDP API) and a fake chain behind `/rpc/v1`. It proves
// nothing and stores pieces in memory.
//
// Piece CIDs, message types and contract ABIs come from the makers' client, so the fake accepts only
// what that client would compute and sign. pdp_client.mjs runs the client against it.
//
// It prints its port. `POST /fake` changes the settings and returns the state.

import { randomBytes, randomUUID } from 'node:crypto'
import { createServer } from 'node:http'

import { calibration } from '@filoz/synapse-core/chains'
import * as Piece from '@filoz/synapse-core/piece'
import * as Session from '@filoz/synapse-core/session-key'
import * as Typed from '@filoz/synapse-core/typed-data'
import * as viem from 'viem'

const { contracts } = calibration
const PAYEE = `0x${'ab'.repeat(20)}`
const DAY = 2880
const settings = {
  epoch: 1000 * DAY,
  lastProven: 1000 * DAY,
  fundedUntil: 2000 * DAY,
  endEpoch: 0,
  live: true,
  // The session key that the wallets have authorized, and until when.
  sessionKey: '0x2B5AD5c4795c026514f8317c7a215E218DcCD6cF',
  keyExpiry: Math.floor(Date.now() / 1000) + 365 * 86400,
  // Transactions wait while `mining` is false, and fail while `rejecting` is true.
  mining: true,
  rejecting: false,
  confirmationMs: 5,
  serving: true,
  // The pieces from this ID on are not served.
  hiddenFrom: null,
  // How long after the chain the provider learns of a new data set.
  registrationMs: 0,
}
const [stored, uploads, transactions] = [new Map(), new Map(), new Map()]
const [dataSets, waiting, nonces] = [[], [], new Set()]
let earlyAdditions = 0

class Refusal extends Error {
  constructor(status, text) {
    super(text)
    this.status = status
  }
}

function need(condition, status, text) {
  if (!condition) throw new Refusal(status, text)
  return condition
}

function dataSet(id) {
  return need(dataSets[Number(id) - 1], 404, 'data set not found')
}

function expiry(signer, permission) {
  const isKnown = Session.DefaultFwssPermissions.includes(permission)
  return isKnown && viem.isAddressEqual(signer, settings.sessionKey) ? settings.keyExpiry : 0
}

async function verify(payer, primaryType, message, signature) {
  const domain = Typed.getStorageDomain({ chain: calibration })
  const signer = await viem.recoverTypedDataAddress({ domain, types: Typed.EIP712Types, primaryType, message, signature })
  const isDelegate = expiry(signer, Session[`${primaryType}Permission`]) > Date.now() / 1000
  need(viem.isAddressEqual(signer, payer) || isDelegate, 400, 'InvalidSignature')
}

const entries = (keys, values) => keys.map((key, index) => ({ key, value: values[index] }))

// Checks a request to add pieces, and returns the change that its transaction makes.
async function addition(set, pieces, extraData) {
  const [nonce, keys, values, signature] = viem.decodeAbiParameters(Typed.signAddPiecesAbiParameters, extraData)
  const cids = pieces.map((piece) => piece.pieceCid)
  need(pieces.every((piece) => stored.has(piece.subPieces[0].subPieceCid)), 400, 'piece not found')
  await verify(set.payer, 'AddPieces', {
    clientDataSetId: set.clientDataSetId,
    nonce,
    pieceData: cids.map((cid) => ({ data: viem.toHex(Piece.parse(cid).bytes) })),
    pieceMetadata: cids.map((_, index) => ({ pieceIndex: BigInt(index), metadata: entries(keys[index], values[index]) })),
  }, signature)
  need(!nonces.has(nonce), 500, 'the nonce was already used')
  nonces.add(nonce)
  return () => cids.map((cid) => set.pieces.push({ id: set.pieces.length, cid, state: 'active' }) - 1)
}

function mine() {
  while (settings.mining && waiting.length > 0 && waiting[0].due <= Date.now()) {
    const transaction = waiting.shift()
    transaction.result = settings.rejecting ? undefined : transaction.apply()
    transaction.txStatus = transaction.result ? 'confirmed' : 'rejected'
  }
}

function send(apply) {
  const hash = viem.toHex(randomBytes(32))
  transactions.set(hash, { apply, txStatus: 'pending', due: Date.now() + settings.confirmationMs })
  waiting.push(transactions.get(hash))
  return hash
}

const active = (set) => set.pieces.filter((piece) => piece.state !== 'removed')

const VIEWS = {
  viewContractAddress: () => contracts.fwssView.address,
  pdpVerifierAddress: () => contracts.pdp.address,
  paymentsContractAddress: () => contracts.filecoinPay.address,
  usdfcTokenAddress: () => contracts.usdfc.address,
  sessionKeyRegistry: () => contracts.sessionKeyRegistry.address,
  clientDataSets: (payer) => dataSets.filter((set) => set.payer === payer).map((set) => BigInt(set.id)),
  getDataSet: (id) => ({
    pdpRailId: 7n, cacheMissRailId: 0n, cdnRailId: 0n, commissionBps: 0n, providerId: 3n, dataSetId: id,
    payer: dataSet(id).payer, payee: PAYEE, serviceProvider: PAYEE,
    clientDataSetId: dataSet(id).clientDataSetId, pdpEndEpoch: BigInt(settings.endEpoch),
  }),
  dataSetLive: () => settings.live,
  getDataSetLastProvenEpoch: () => BigInt(settings.lastProven),
  getScheduledRemovals: (id) => dataSet(id).pieces.filter((piece) => piece.state === 'scheduled').map((piece) => BigInt(piece.id)),
  getActivePiecesByCursor(id, start, limit) {
    need(settings.live, 500, 'Data set not live')
    const rest = active(dataSet(id)).filter((piece) => piece.id >= start)
    // Short pages exercise the cursor.
    const page = rest.slice(0, Math.min(Number(limit), 20))
    const cids = page.map((piece) => ({ data: viem.toHex(Piece.parse(piece.cid).bytes) }))
    return [cids, page.map((piece) => BigInt(piece.id)), rest.length > page.length]
  },
  getAccountInfoIfSettled: () => [BigInt(settings.fundedUntil), 1n, 1n, 1n],
  authorizationExpiry: (_, signer, permission) => BigInt(expiry(signer, permission)),
}

function rpc({ id, method, params }) {
  try {
    if (method === 'eth_chainId') return { id, result: viem.toHex(calibration.id) }
    if (method === 'eth_blockNumber') return { id, result: viem.toHex(settings.epoch) }
    const { abi } = Object.values(contracts).find((one) => viem.isAddressEqual(one.address, params[0].to))
    const { functionName, args = [] } = viem.decodeFunctionData({ abi, data: params[0].data })
    const overloads = abi.filter((item) => item.name === functionName && item.inputs.length === args.length)
    return { id, result: viem.encodeFunctionResult({ abi: overloads, functionName, result: VIEWS[functionName](...args) }) }
  } catch (error) {
    return { id, error: { code: 3, message: error.message } }
  }
}

// Each handler gets the JSON body or the bytes, the matched parts of the path, and the request.
const ROUTES = {
  'POST /rpc/v1': (call) => [200, { jsonrpc: '2.0', ...rpc(call) }],
  'POST /fake'({ nextProvingPeriod, ...changes }) {
    Object.assign(settings, changes)
    const pieces = dataSets.flatMap((set) => set.pieces)
    for (const piece of nextProvingPeriod ? pieces : []) piece.state = piece.state.replace('scheduled', 'removed')
    return [200, { waiting: waiting.length, pieces, transactions: transactions.size, earlyAdditions }]
  },
  'GET /pdp/ping': () => [200, Buffer.alloc(0)],
  'POST /pdp/piece'({ pieceCid }) {
    if (stored.has(pieceCid)) return [200, { pieceCid }]
    const id = randomUUID()
    uploads.set(id, pieceCid)
    return [201, Buffer.alloc(0), { location: `/pdp/piece/upload/${id}` }]
  },
  'PUT /pdp/piece/upload/(.+)'(data, [id]) {
    const cid = need(uploads.get(id), 404, 'upload not found')
    need(data.length >= 127 && Piece.calculate(data).toString() === cid, 400, 'the data does not match the piece CID')
    stored.set(cid, data)
    return [204, Buffer.alloc(0)]
  },
  'GET /pdp/piece\\?pieceCid=(.+)': (_, [pieceCid]) => [need(stored.has(pieceCid), 404, 'not found') && 200, { pieceCid }],
  'GET /piece/(.+)'(_, [cid], request) {
    const isHidden = dataSets.some((set) => set.pieces.slice(settings.hiddenFrom ?? Infinity).some((piece) => piece.cid === cid))
    const data = need(settings.serving && !isHidden && stored.get(cid), 404, 'piece not found')
    const range = /^bytes=(\d+)-(\d+)$/.exec(request.headers.range ?? '')
    return range ? [206, data.subarray(Number(range[1]), Number(range[2]) + 1)] : [200, data]
  },
  async 'POST /pdp/data-sets/create-and-add'({ recordKeeper, pieces, extraData }) {
    need(viem.isAddressEqual(recordKeeper, contracts.fwss.address), 403, 'recordKeeper is not allowed')
    const [create, add] = viem.decodeAbiParameters([{ type: 'bytes' }, { type: 'bytes' }], extraData)
    const [payer, clientDataSetId, keys, values, signature] = viem.decodeAbiParameters(Typed.signCreateDataSetAbiParameters, create)
    await verify(payer, 'CreateDataSet', { clientDataSetId, payee: PAYEE, metadata: entries(keys, values) }, signature)
    const set = { payer, clientDataSetId, pieces: [] }
    const addPieces = await addition(set, pieces, add)
    const hash = send(() => {
      if (dataSets.some((other) => other.payer === payer && other.clientDataSetId === clientDataSetId)) return undefined
      set.id = dataSets.push(set)
      set.registered = Date.now() + settings.registrationMs
      return { dataSetId: set.id, confirmedPieceIds: addPieces() }
    })
    return [201, Buffer.alloc(0), { location: `/pdp/data-sets/created/${hash}` }]
  },
  'GET /pdp/data-sets/created/(.+)'(_, [hash]) {
    const { txStatus, result } = need(transactions.get(hash), 404, 'transaction not found')
    const ok = txStatus === 'pending' ? null : Boolean(result)
    const dataSetCreated = Boolean(result) && dataSet(result.dataSetId).registered <= Date.now()
    return [200, { createMessageHash: hash, dataSetCreated, service: 'public', txStatus, ok, ...result }]
  },
  async 'POST /pdp/data-sets/(\\d+)/pieces'({ pieces, extraData }, [id]) {
    need(settings.endEpoch === 0, 409, 'the data set is terminated')
    const isRegistered = dataSet(id).registered <= Date.now()
    earlyAdditions += isRegistered ? 0 : 1
    need(isRegistered, 404, 'data set not found')
    need(pieces.length <= 40, 400, 'too many pieces')
    const addPieces = await addition(dataSet(id), pieces, extraData)
    const hash = send(() => ({ confirmedPieceIds: addPieces() }))
    return [201, Buffer.alloc(0), { location: `/pdp/data-sets/${id}/pieces/added/${hash}` }]
  },
  'GET /pdp/data-sets/(\\d+)/pieces/added/(.+)'(_, [id, txHash]) {
    const { txStatus, result } = need(transactions.get(txHash), 404, 'transaction not found')
    return [200, { txHash, txStatus, dataSetId: Number(id), pieceCount: 1, addMessageOk: result ? true : null, piecesAdded: Boolean(result), ...result }]
  },
  async 'DELETE /pdp/data-sets/(\\d+)/pieces/(\\d+)'({ extraData, pieceIds }, [id, pieceId]) {
    const ids = pieceIds ?? [pieceId]
    const set = dataSet(id)
    const [signature] = viem.decodeAbiParameters([{ type: 'bytes' }], extraData)
    await verify(set.payer, 'SchedulePieceRemovals', { clientDataSetId: set.clientDataSetId, pieceIds: ids.map((one) => BigInt(one)) }, signature)
    const pieces = ids.map((one) => need(set.pieces[one], 404, 'piece not found'))
    const areActive = () => pieces.every((piece) => piece.state === 'active')
    need(areActive(), 500, 'the piece is already scheduled for removal')
    return [200, { txHash: send(() => areActive() && pieces.map((piece) => Object.assign(piece, { state: 'scheduled' }))) }]
  },
  'GET /pdp/data-sets/(\\d+)'(_, [id]) {
    const pieces = active(dataSet(id)).map(({ id: pieceId, cid }) => ({ pieceId, pieceCid: cid, subPieceCid: cid, subPieceOffset: 0 }))
    return [200, { id: Number(id), nextChallengeEpoch: settings.epoch + DAY, pieces }]
  },
}

async function route(request) {
  const chunks = []
  for await (const chunk of request) chunks.push(chunk)
  const body = Buffer.concat(chunks)
  mine()
  for (const [pattern, handle] of Object.entries(ROUTES)) {
    const match = new RegExp(`^${pattern}$`).exec(`${request.method} ${request.url}`)
    if (match) return handle(request.method === 'PUT' || body.length === 0 ? body : JSON.parse(body), match.slice(1), request)
  }
  throw new Refusal(404, 'no such route')
}

const server = createServer(async (request, response) => {
  const [status, content, headers] = await route(request).catch((error) => [error.status ?? 500, Buffer.from(error.message)])
  const isJson = !Buffer.isBuffer(content)
  const body = isJson ? Buffer.from(JSON.stringify(content)) : content
  const type = isJson ? 'application/json' : 'application/octet-stream'
  response.writeHead(status, { 'content-type': type, 'content-length': body.length, ...headers }).end(body)
})
server.keepAliveTimeout = 0
server.listen(0, '127.0.0.1', () => console.log(server.address().port))
process.stdin.on('end', () => process.exit()).resume()
